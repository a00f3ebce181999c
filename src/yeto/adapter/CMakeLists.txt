# SPDX-License-Identifier: Apache-2.0
yeto_room(adapter
  SOURCES base_model_json.cc expert_plan.cc gguf.cc merge.cc merge_plan.cc merge_report.cc
    model_config_json.cc peft_adapter.cc peft_config_json.cc prepare_merge.cc stop_token_json.cc
    chat_templates_json.cc json_edit.cc model_files.cc text_files.cc text_files_json.cc
    model_identity.cc unrepaired_merge_json.cc tokenizer_changes_json.cc
  HOT rounding.cc tensor_maker.cc
  DEPS bridge model tensor weights artifact
  PRIVATE_LIBS yeto::dep::json
  TESTS adapter_merge_test.cc
  FUZZ json_edit_fuzz.cc)
