# SPDX-License-Identifier: Apache-2.0
yeto_room(data/plan
  WARM sample_order.cc samples.cc
  HOT arrange.cc materialise.cc mixing.cc order.cc plan.cc
  DEPS data/tokens
  TESTS order_test.cc plan_test.cc samples_test.cc)
