# SPDX-License-Identifier: Apache-2.0
yeto_room(fleet/view
  SOURCES comparison.cc comparison_table.cc head_problems.cc heldout.cc line_reader.cc log_reader.cc overview.cc problems.cc rl_status.cc run_look.cc run_table.cc run_view.cc status.cc table.cc tape_reader.cc
  DEPS artifact fleet/control fleet/providers fleet/relay fleet/rent fleet/run fleet/spec
  PRIVATE_LIBS yeto::dep::json
  TESTS run_view_test.cc)
if(YETO_TESTS)
  file(ARCHIVE_EXTRACT INPUT "${PROJECT_SOURCE_DIR}/tests/compat/cdee151/frozen.tar.xz"
    DESTINATION "${CMAKE_CURRENT_BINARY_DIR}/cdee151")
  target_compile_definitions(fleet_view_tests PRIVATE
    YETO_STORED_RUNS="${CMAKE_CURRENT_BINARY_DIR}/cdee151/runs")
endif()
