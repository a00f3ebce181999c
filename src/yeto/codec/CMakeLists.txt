# SPDX-License-Identifier: Apache-2.0
yeto_room(codec
  HOT codec.cc
  DEPS tensor
  TESTS codec_test.cc q2_test.cc q4_test.cc
  FUZZ image_fuzz.cc q4_fuzz.cc)
