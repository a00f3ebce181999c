# SPDX-License-Identifier: Apache-2.0
yeto_room(rl/sim
  DEPS rl/buffer
  TESTS buffer_sim_test.cc)
