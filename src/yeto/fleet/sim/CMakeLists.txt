# SPDX-License-Identifier: Apache-2.0
yeto_room(fleet/sim
  SOURCES managed_job.cc planned_job.cc
  WARM bill.cc checks.cc copies.cc night.cc scenario.cc world.cc
  DEPS fleet/catalogue fleet/spec fleet/plan fleet/run fleet/rent fleet/resolve fleet/shape
  TESTS bill_test.cc night_test.cc)
