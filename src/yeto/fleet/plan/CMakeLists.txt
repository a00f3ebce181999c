# SPDX-License-Identifier: Apache-2.0
yeto_room(fleet/plan
  SOURCES calibration_json.cc checkpoint_interval.cc ending.cc history.cc host_memory.cc market.cc megatron.cc
    storage.cc vision.cc
  WARM backup_traffic.cc best_buy.cc bounds.cc cheap_extras.cc context_parallel.cc gradients.cc head.cc island_split.cc islands.cc memory.cc
    one_island.cc passes.cc planner.cc quantized_base.cc rl_merge.cc rl_planner.cc rl_speed.cc rl_work.cc
    savings_time.cc sft_layout.cc solver.cc speed.cc
    step_time.cc traffic.cc version_costs.cc weight_transfers.cc
  DEPS config fleet/catalogue fleet/spec model sync/core sync/round wire
  PRIVATE_LIBS yeto::dep::json
  TESTS memory_test.cc planner_test.cc sft_layout_test.cc)
