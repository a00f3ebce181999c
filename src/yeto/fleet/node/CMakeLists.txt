# SPDX-License-Identifier: Apache-2.0
yeto_room(fleet/node
  SOURCES cut_uploader.cc hardware.cc neighbours.cc node.cc
  DEPS config fleet/catalogue fleet/providers fleet/relay fleet/run fleet/spec net store
  TESTS cut_uploader_test.cc node_test.cc)
