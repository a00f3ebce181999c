# SPDX-License-Identifier: Apache-2.0
yeto_room(fleet/spec
  SOURCES backends.cc backups.cc conflicts.cc gpu.cc hosts.cc island_rules.cc lone_island.cc rl_rules.cc
    child_flags.cc flags_json.cc island_spec.cc record.cc run_spec.cc
    lasting_place.cc preemption.cc run_place.cc run_settings.cc slot_rules.cc slurm_options.cc
  # yeto._core must not link this file: Debian's static yaml-cpp cannot go into a shared library.
  SEPARATE hosts_yaml.cc
  DEPS config fleet/catalogue
  PRIVATE_LIBS yeto::dep::json yeto::dep::yaml
  TESTS conflicts_test.cc gpu_test.cc run_place_test.cc
  FUZZ flags_fuzz.cc gpu_fuzz.cc)
