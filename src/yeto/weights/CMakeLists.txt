# SPDX-License-Identifier: Apache-2.0
yeto_room(weights
  SOURCES header_json.cc model_folder.cc model_index_json.cc quantized_checkpoint_json.cc
  WARM piece_file.cc safetensors.cc writer.cc
  HOT lora_init.cc nf4.cc quantized_weight.cc
  DEPS tensor store
  PRIVATE_LIBS yeto::dep::json
  TESTS lora_init_test.cc model_folder_test.cc nf4_test.cc piece_file_test.cc safetensors_test.cc
  FUZZ safetensors_fuzz.cc)
