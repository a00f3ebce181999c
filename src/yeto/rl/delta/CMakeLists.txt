# SPDX-License-Identifier: Apache-2.0
yeto_room(rl/delta
  HOT delta.cc
  DEPS tensor
  TESTS delta_test.cc
  FUZZ delta_fuzz.cc)
