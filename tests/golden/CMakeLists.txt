# SPDX-License-Identifier: Apache-2.0
# The vectors of the protocol, which a client of another language made, against our own code.
add_executable(protocol_vectors_json_test protocol_vectors_json_test.cc)
target_link_libraries(protocol_vectors_json_test PRIVATE yeto_wire yeto_codec yeto_merge yeto_options
  yeto::dep::json yeto::dep::gtest)
target_compile_definitions(protocol_vectors_json_test PRIVATE
  YETO_VECTORS="${CMAKE_CURRENT_SOURCE_DIR}/protocol_vectors.json")
yeto_compile_fast(protocol_vectors_json_test tests)
gtest_discover_tests(protocol_vectors_json_test DISCOVERY_TIMEOUT 60
  PROPERTIES TIMEOUT 120 LABELS "wire")
