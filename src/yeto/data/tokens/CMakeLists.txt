# SPDX-License-Identifier: Apache-2.0
yeto_room(data/tokens
  SOURCES names_json.cc
  WARM cache_header.cc held_out.cc numpy_permutation.cc
  HOT cache_reader.cc cache_writer.cc
  PRIVATE_LIBS yeto::dep::json
  TESTS token_cache_test.cc
  FUZZ token_cache_fuzz.cc)
