# SPDX-License-Identifier: Apache-2.0
yeto_room(lineage
  SOURCES branch_json.cc expert_rank_json.cc lineage.cc parent_json.cc recipe_json.cc verify_report.cc
  DEPS bridge config data/rows migrate model store weights artifact adapter
  PRIVATE_LIBS yeto::dep::json
  TESTS lineage_test.cc parent_test.cc)
