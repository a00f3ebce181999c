# SPDX-License-Identifier: Apache-2.0
yeto_room(sync/client
  WARM boundary_order.cc client.cc gradients.cc note.cc pass_time.cc pushes.cc rows.cc state.cc
    turns.cc
  HOT values.cc
  DEPS wire codec tensor
  TESTS client_end_test.cc client_pushes_test.cc client_rows_test.cc client_test.cc client_values_test.cc
  FUZZ client_input_fuzz.cc)
