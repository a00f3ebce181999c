# SPDX-License-Identifier: Apache-2.0
yeto_room(bridge
  SOURCES bridge.cc cancel_scope.cc rpc_json.cc
  PRIVATE_LIBS yeto::dep::json
  TESTS bridge_test.cc
  FUZZ rpc_reply_fuzz.cc)
