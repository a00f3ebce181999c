# SPDX-License-Identifier: Apache-2.0
yeto_room(data/rows
  SOURCES columns_json.cc detect.cc folder_files.cc glob.cc json_hints.cc local_files.cc media_files.cc
    media_files_json.cc prompt_format.cc recipe.cc remedies.cc remote_json.cc rule_report.cc sources.cc splits.cc
  WARM agent_logs.cc byte_stream.cc call_tags.cc chat.cc field_formats.cc fields.cc formats.cc image_files.cc
    images.cc messages.cc normaliser.cc parsed_rows.cc preferences.cc questions.cc row_stream.cc
    token_rows.cc tools.cc image_placeholders.cc unclear_rows.cc unused_fields.cc column_values.cc
  HOT json_tree.cc records.cc
  DEPS bridge
  PRIVATE_LIBS yeto::dep::json yeto::dep::zlib yeto::dep::zstd
  TESTS call_tags_test.cc column_values_test.cc fields_test.cc formats_test.cc images_test.cc json_tree_test.cc preferences_test.cc prompt_format_test.cc reader_test.cc remote_test.cc rule_report_test.cc sources_test.cc
  FUZZ json_tree_fuzz.cc rows_fuzz.cc source_word_fuzz.cc)
if(YETO_TESTS)
  target_compile_definitions(data_rows_tests PRIVATE YETO_DATA_PAGE="${PROJECT_SOURCE_DIR}/docs/data/formats.md")
endif()
