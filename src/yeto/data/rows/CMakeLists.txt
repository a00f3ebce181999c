# SPDX-License-Identifier: Apache-2.0
yeto_room(data/rows
  SPEED hot
  SOURCES byte_stream.cc chat.cc columns_json.cc detect.cc fields.cc formats.cc glob.cc image_files.cc images.cc json_hints.cc
    json_tree.cc local_files.cc media_files.cc media_files_json.cc messages.cc normaliser.cc parsed_rows.cc preferences.cc recipe.cc records.cc remote_json.cc
    row_stream.cc rule_report.cc sources.cc splits.cc token_rows.cc tools.cc unused_fields.cc
  DEPS bridge
  PRIVATE_LIBS yeto::dep::json yeto::dep::zlib yeto::dep::zstd
  TESTS fields_test.cc formats_test.cc images_test.cc json_tree_test.cc preferences_test.cc reader_test.cc remote_test.cc rule_report_test.cc sources_test.cc
  FUZZ json_tree_fuzz.cc rows_fuzz.cc source_word_fuzz.cc)
if(YETO_TESTS)
  target_compile_definitions(data_rows_tests PRIVATE YETO_DATA_PAGE="${PROJECT_SOURCE_DIR}/docs/data/formats.md")
endif()
