# SPDX-License-Identifier: Apache-2.0
# How a process is looked up differs by system; each system has its own file behind process.h.
if(APPLE)
  set(system_source process_macos.cc)
else()
  set(system_source process_linux.cc)
endif()
yeto_room(fleet/providers
  SOURCES clouds_json.cc hosts.cc local.cc slurm.cc ${system_source}
  DEPS bridge fleet/catalogue fleet/rent fleet/run fleet/spec
  PRIVATE_LIBS yeto::dep::json
  TESTS local_test.cc controller_test.cc slurm_test.cc
  FUZZ slurm_fuzz.cc)
