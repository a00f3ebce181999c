# SPDX-License-Identifier: Apache-2.0
yeto_room(sync/link
  WARM chunk_crcs.cc framed_stream.cc link.cc link_receive.cc link_send.cc pace.cc
  DEPS wire net tensor
  TESTS framed_stream_test.cc link_paths_test.cc link_test.cc pace_test.cc
  FUZZ link_input_fuzz.cc)
