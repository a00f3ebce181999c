# SPDX-License-Identifier: Apache-2.0
yeto_room(migrate
  SOURCES flags_json.cc record_json.cc sources.cc
  DEPS config data/rows
  PRIVATE_LIBS yeto::dep::json
  TESTS migrate_test.cc)
