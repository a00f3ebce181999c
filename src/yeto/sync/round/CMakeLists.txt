# SPDX-License-Identifier: Apache-2.0
yeto_room(sync/round
  WARM batch_planner.cc round.cc
  TESTS round_test.cc)
