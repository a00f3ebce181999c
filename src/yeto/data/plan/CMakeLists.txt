# SPDX-License-Identifier: Apache-2.0
yeto_room(data/plan
  SPEED kernels
  SOURCES arrange.cc cursor.cc materialise.cc mixing.cc order.cc plan.cc sample_order.cc samples.cc
  DEPS data/tokens
  TESTS order_test.cc plan_test.cc samples_test.cc)
