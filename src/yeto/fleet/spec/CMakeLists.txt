# SPDX-License-Identifier: Apache-2.0
yeto_room(fleet/spec
  SOURCES conflicts.cc gpu.cc hosts_yaml.cc slot_rules.cc
  DEPS config fleet/catalogue
  PRIVATE_LIBS yeto::dep::yaml
  TESTS conflicts_test.cc gpu_test.cc
  FUZZ flags_fuzz.cc gpu_fuzz.cc)
