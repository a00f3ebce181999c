# SPDX-License-Identifier: Apache-2.0
yeto_room(data/traces
  SOURCES known_tools.cc rationale_json.cc report_json.cc stand_ins.cc tool_catalog_json.cc
  WARM atif.cc claude_code.cc codex.cc convert.cc pattern.cc rejections.cc request.cc row_file.cc
    session_tree.cc tool_mapping.cc trace_file.cc trace_reader.cc
  HOT conversation.cc redactor.cc word_finder.cc
  DEPS bridge data/rows
  PRIVATE_LIBS yeto::dep::json yeto::dep::pcre2
  TESTS redactor_test.cc traces_test.cc
  FUZZ traces_fuzz.cc)
