# SPDX-License-Identifier: Apache-2.0
yeto_room(fleet/shape
  SOURCES conflicts.cc cost_limit.cc costs.cc json_report.cc layouts.cc market_data.cc model_lookup.cc past_runs.cc plan_summary.cc
    price_cache.cc request.cc thinking_model.cc shape.cc text_report.cc
    exchange.cc gpu_support.cc head_place.cc idle_gpus.cc long_rows.cc savings.cc training.cc work_at_risk.cc
  DEPS codec config bridge data/build data/rows fleet/catalogue fleet/plan fleet/relay fleet/rent fleet/run fleet/spec fleet/view
    lineage model sync/round weights
  PRIVATE_LIBS yeto::dep::json
  TESTS shape_test.cc)
