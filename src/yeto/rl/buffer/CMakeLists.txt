# SPDX-License-Identifier: Apache-2.0
yeto_room(rl/buffer
  SOURCES formats_json.cc
    group.cc keys.cc poller.cc reader.cc roster.cc rounds.cc writer.cc
  DEPS tensor weights
  PRIVATE_LIBS yeto::dep::json
  TESTS formats_test.cc
  FUZZ rl_segment_fuzz.cc rl_control_fuzz.cc rl_heartbeat_fuzz.cc rl_cut_fuzz.cc)
