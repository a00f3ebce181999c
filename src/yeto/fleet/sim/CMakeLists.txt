# SPDX-License-Identifier: Apache-2.0
yeto_room(fleet/sim
  WARM checks.cc copies.cc night.cc scenario.cc world.cc
  DEPS fleet/catalogue fleet/spec fleet/run fleet/rent
  TESTS night_test.cc)
