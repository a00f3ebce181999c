# SPDX-License-Identifier: Apache-2.0
yeto_room(sync/broadcast
  WARM broadcast.cc
  DEPS wire codec tensor
  TESTS broadcast_test.cc)
