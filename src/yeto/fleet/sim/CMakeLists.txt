# SPDX-License-Identifier: Apache-2.0
if(YETO_TESTS OR YETO_BENCH)
  yeto_room(fleet/sim
    SPEED warm
    SOURCES checks.cc night.cc scenario.cc world.cc
    DEPS fleet/catalogue fleet/run fleet/rent
    TESTS night_test.cc)
endif()
