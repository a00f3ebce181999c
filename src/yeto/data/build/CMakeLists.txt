# SPDX-License-Identifier: Apache-2.0
yeto_room(data/build
  SOURCES build_recipe.cc build_recipe_json.cc cache_folder.cc cache_meta_json.cc cache_store.cc
    greeting_json.cc preview.cc preview_json.cc preview_reader.cc report.cc report_json.cc
    sequence_length.cc text_worker.cc
  WARM build.cc known_rows.cc prompt_table.cc template_fit_json.cc worker_pool.cc
  HOT encoded_rows.cc frames.cc
  DEPS bridge config data/plan data/rows data/tokens
  PRIVATE_LIBS yeto::dep::json
  TESTS build_test.cc preview_test.cc worker_pool_test.cc
  FUZZ worker_reply_fuzz.cc)
