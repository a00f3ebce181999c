# SPDX-License-Identifier: Apache-2.0
yeto_room(fleet/spec
  SOURCES config.cc config_json.cc config_yaml.cc hosts_yaml.cc
    flag_error.cc flag_error_json.cc flags.cc flag_help.cc flag_values.cc gpu.cc nearest.cc secrets.cc
    slot_rules.cc
  DEPS fleet/catalogue
  PRIVATE_LIBS yeto::dep::json yeto::dep::yaml
  TESTS config_test.cc gpu_test.cc flags_test.cc
  FUZZ config_fuzz.cc flags_fuzz.cc gpu_fuzz.cc)
