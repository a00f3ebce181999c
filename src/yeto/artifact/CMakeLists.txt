# SPDX-License-Identifier: Apache-2.0
yeto_room(artifact
  SOURCES best_json.cc call_parsers_json.cc description.cc draft.cc gap_json.cc intervals.cc manifest.cc manifest_json.cc pipeline.cc
    private_text_json.cc scores_json.cc send_json.cc signature.cc trained.cc training_card_json.cc usage_json.cc verdict_json.cc versions_json.cc weights_check.cc
  DEPS bridge config migrate model tensor store weights
  PRIVATE_LIBS yeto::dep::json yeto::dep::ssl
  TESTS artifact_test.cc verdict_test.cc
  FUZZ artifact_manifest_fuzz.cc)
