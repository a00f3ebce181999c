# SPDX-License-Identifier: Apache-2.0
yeto_room(sync/server
  SOURCES finish.cc metrics_text.cc opening.cc records_json.cc server_flags.cc status_pages.cc
    tape_repair.cc
  WARM door.cc hub.cc server.cc tape.cc watchdog.cc worker.cc
  DEPS config migrate sync/core sync/jobs sync/link net store wire merge codec tensor
  PRIVATE_LIBS yeto::dep::json
  TESTS opening_test.cc server_test.cc tape_test.cc watchdog_test.cc learners_test.cc
    security_test.cc status_pages_test.cc streams_test.cc
  TEST_DEPS sync/boundary
  FUZZ endpoint_text_fuzz.cc server_input_fuzz.cc tape_fuzz.cc)
if(YETO_TESTS)
  target_link_libraries(sync_server_tests PRIVATE yeto::dep::tls)
endif()
