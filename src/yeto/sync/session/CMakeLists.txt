# SPDX-License-Identifier: Apache-2.0
yeto_room(sync/session
  WARM roster.cc data_leases.cc
  DEPS wire
  TESTS session_test.cc data_leases_test.cc
  FUZZ data_leases_fuzz.cc)
