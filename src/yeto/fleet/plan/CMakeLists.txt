# SPDX-License-Identifier: Apache-2.0
yeto_room(fleet/plan
  SPEED warm
  SOURCES best_buy.cc bounds.cc calibration_json.cc gradients.cc history.cc islands.cc market.cc megatron.cc memory.cc
    model_shape_json.cc planner.cc rl_planner.cc rl_speed.cc rl_work.cc sft_layout.cc solver.cc
    speed.cc traffic.cc vision.cc
  DEPS fleet/catalogue fleet/spec sync/round
  PRIVATE_LIBS yeto::dep::json
  TESTS memory_test.cc planner_test.cc sft_layout_test.cc)
