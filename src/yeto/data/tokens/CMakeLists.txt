# SPDX-License-Identifier: Apache-2.0
yeto_room(data/tokens
  SPEED hot
  SOURCES cache_header.cc cache_reader.cc cache_writer.cc held_out.cc names_json.cc
  PRIVATE_LIBS yeto::dep::json
  TESTS token_cache_test.cc
  FUZZ token_cache_fuzz.cc)
