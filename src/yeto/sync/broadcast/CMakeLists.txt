# SPDX-License-Identifier: Apache-2.0
yeto_room(sync/broadcast
  SPEED warm
  SOURCES broadcast.cc
  DEPS wire codec tensor
  TESTS broadcast_test.cc)
