# SPDX-License-Identifier: Apache-2.0
yeto_room(fleet/node
  SOURCES hardware.cc neighbours.cc node.cc
  DEPS config fleet/catalogue fleet/providers fleet/relay fleet/run fleet/spec net
  TESTS node_test.cc)
