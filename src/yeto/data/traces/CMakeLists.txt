# SPDX-License-Identifier: Apache-2.0
yeto_room(data/traces
  SPEED hot
  SOURCES atif.cc conversation.cc convert.cc events.cc pattern.cc rationale_json.cc redactor.cc
    report_json.cc row_file.cc trace_file.cc word_finder.cc
  DEPS bridge data/rows
  PRIVATE_LIBS yeto::dep::json yeto::dep::pcre2
  TESTS redactor_test.cc traces_test.cc
  FUZZ traces_fuzz.cc)
