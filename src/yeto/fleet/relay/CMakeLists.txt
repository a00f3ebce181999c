# SPDX-License-Identifier: Apache-2.0
yeto_room(fleet/relay
  SOURCES best_transfer.cc credentials.cc cut_transfer.cc desk.cc files.cc kernel_transfer.cc
    messages_json.cc relay.cc
  DEPS artifact fleet/run fleet/spec net store wire
  PRIVATE_LIBS yeto::dep::json
  TESTS relay_test.cc
  FUZZ relay_message_fuzz.cc)
