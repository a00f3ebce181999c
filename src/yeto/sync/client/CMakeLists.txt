# SPDX-License-Identifier: Apache-2.0
yeto_room(sync/client
  SPEED warm
  SOURCES boundary_order.cc client.cc gradients.cc pushes.cc rows.cc values.cc
  DEPS wire codec tensor
  TESTS client_end_test.cc client_pushes_test.cc client_rows_test.cc client_test.cc client_values_test.cc
  FUZZ client_input_fuzz.cc)
# Fused multiply-add would give other bits on other CPUs.
set_source_files_properties(values.cc PROPERTIES SKIP_PRECOMPILE_HEADERS ON COMPILE_OPTIONS "-O3;-ffp-contract=off")
