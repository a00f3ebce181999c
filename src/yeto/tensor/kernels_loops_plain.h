// SPDX-License-Identifier: Apache-2.0
// The operations of kernels_loops_isa.h as loops that the compiler vectorises.
#pragma once

#if !defined(__AVX512F__) && !defined(YETO_NEON_LOOPS)
#include "yeto/tensor/kernels_loops_base.h"

#if defined(__SSE2__)
#include <emmintrin.h>
#endif

namespace yeto {
namespace {

template <class T>
YETO_INLINE void add_lane_products(double* lanes, const T* x, const T* y, std::size_t count) {
  // A local copy stays in registers; the loop over lanes is what the compiler vectorises.
  double total[kLanes];
  __builtin_memcpy(total, lanes, sizeof(total));
  for (std::size_t i = 0; i < count; i += kLanes) {
    for (std::size_t lane = 0; lane < kLanes; ++lane) {
      total[lane] +=
          static_cast<double>(as_f32(x[i + lane])) * static_cast<double>(as_f32(y[i + lane]));
    }
  }
  __builtin_memcpy(lanes, total, sizeof(total));
}

#if !defined(__AVX2__)
YETO_INLINE void expand_nibbles(const std::uint8_t* packed, float scale, float* out) {
  std::uint8_t nibbles[kCodecBlockValues];
  for (std::size_t i = 0; i < kCodecBlockValues / 2; ++i) {
    nibbles[2 * i] = packed[i] & 15U;
    nibbles[2 * i + 1] = packed[i] >> 4U;
  }
  for (std::size_t i = 0; i < kCodecBlockValues; ++i) {
    out[i] = float_of(nibble_bits(nibbles[i])) * scale;
  }
}
#endif

#if defined(__SSE2__)
YETO_INLINE void stream_line(void* out, const void* x) {
  for (std::size_t i = 0; i < kLineBytes / sizeof(__m128i); ++i) {
    _mm_stream_si128(static_cast<__m128i*>(out) + i,
                     _mm_load_si128(static_cast<const __m128i*>(x) + i));
  }
}
YETO_INLINE void stream_fence() { _mm_sfence(); }
#else
YETO_INLINE void stream_line(void* out, const void* x) { __builtin_memcpy(out, x, kLineBytes); }
YETO_INLINE void stream_fence() {}
#endif

}  // namespace
}  // namespace yeto
#endif
