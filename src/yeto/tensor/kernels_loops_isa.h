// SPDX-License-Identifier: Apache-2.0
// The operations that differ between instruction sets. Exactly one of the headers below
// defines each. See kernels_loops.h.
//
//   add_lane_products(lanes, x, y, count)  lanes[i mod 16] += x[i]·y[i] in f64, where `count` is a
//       multiple of 16. The product of two f32 is exact in f64, so a fused multiply-add gives the
//       same bits here.
//   expand_nibbles(nibbles, scale, out)    The values of one q4 block.
//   stream_line(out, x), stream_fence()    Writes an aligned line around the cache, where that is
//       possible, and orders such writes before later ones.
#pragma once

#include "yeto/tensor/kernels_loops_avx2.h"
#include "yeto/tensor/kernels_loops_avx512.h"
#include "yeto/tensor/kernels_loops_neon.h"
#include "yeto/tensor/kernels_loops_plain.h"
