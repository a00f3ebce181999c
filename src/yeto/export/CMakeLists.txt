# SPDX-License-Identifier: Apache-2.0
yeto_room(export
  SOURCES cut.cc deliver.cc export.cc mlx_adapter.cc source.cc stored_layout.cc temporary_folder.cc
    weight_rounding.cc
  DEPS adapter artifact store sync/jobs tensor weights
  PRIVATE_LIBS yeto::dep::json
  TESTS export_test.cc)
