# SPDX-License-Identifier: Apache-2.0
yeto_room(fleet/control
  SOURCES boot.cc control_store.cc follower.cc inputs.cc run_machines.cc settings.cc
  DEPS data/rows fleet/catalogue fleet/providers fleet/relay fleet/rent fleet/run store
  TESTS control_store_test.cc)
