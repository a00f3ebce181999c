# SPDX-License-Identifier: Apache-2.0
yeto_room(data/build
  SPEED hot
  SOURCES build.cc build_recipe.cc build_recipe_json.cc cache_folder.cc cache_meta_json.cc
    cache_store.cc encoded_rows.cc frames.cc greeting_json.cc preview.cc preview_json.cc
    preview_reader.cc prompt_table.cc report.cc report_json.cc
    text_worker.cc worker_pool.cc
  DEPS bridge data/plan data/rows data/tokens
  PRIVATE_LIBS yeto::dep::json
  TESTS build_test.cc preview_test.cc worker_pool_test.cc
  FUZZ worker_reply_fuzz.cc)
