# SPDX-License-Identifier: Apache-2.0
yeto_room(fleet/run
  SOURCES anomalies.cc assessment.cc bucket_places.cc commands.cc controller.cc core.cc core_end.cc core_stall.cc delivery.cc
    controller_delivery.cc delivered_step.cc verdict_json.cc version_check.cc delivery_lifecycle.cc island_lifecycle.cc process_lifecycle.cc stop_lifecycle.cc
    crash_reports_json.cc recovery.cc journal_json.cc link_check_json.cc location.cc observed_json.cc observed_metrics_json.cc
    missing_rounds_json.cc registry_json.cc run_record_json.cc states.cc summary_json.cc ulid.cc
  DEPS config migrate artifact fleet/catalogue fleet/spec net
  PRIVATE_LIBS yeto::dep::json
  TESTS assessment_test.cc fleet_core_test.cc fleet_files_test.cc link_check_test.cc recovery_test.cc
  FUZZ run_files_fuzz.cc)
