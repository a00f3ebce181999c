# SPDX-License-Identifier: Apache-2.0
yeto_room(adapter
  SOURCES base_model_json.cc expert_plan.cc merge.cc merge_plan.cc merge_report.cc
    model_config_json.cc peft_adapter.cc peft_config_json.cc prepare_merge.cc stop_token_json.cc
    model_files.cc tensor_names.cc
  HOT rounding.cc tensor_maker.cc
  DEPS bridge tensor weights artifact
  PRIVATE_LIBS yeto::dep::json
  TESTS adapter_merge_test.cc)
