# SPDX-License-Identifier: Apache-2.0
yeto_room(rl/buffer
  SPEED warm
  SOURCES formats_json.cc group.cc keys.cc poller.cc reader.cc roster.cc rounds.cc writer.cc
  DEPS tensor weights
  PRIVATE_LIBS yeto::dep::json)
