// SPDX-License-Identifier: Apache-2.0
// The operations of kernels_loops_isa.h with AVX-512. The intrinsics with a mask of all ones stand
// in for the plain ones, which g++ 12.2 takes for uninitialised (GCC bug 105593).
#pragma once

#if defined(__AVX512F__)
#include <immintrin.h>

#include "yeto/tensor/kernels_loops_base.h"

namespace yeto {
namespace {

// Eight values as f64.
YETO_INLINE __m512d widened(const float* x) {
  return _mm512_maskz_cvtps_pd(0xff, _mm256_loadu_ps(x));
}
YETO_INLINE __m512d widened(const std::uint16_t* x) {
  const __m256i bits = _mm256_slli_epi32(_mm256_cvtepu16_epi32(_mm_loadu_epi16(x)), 16);
  return _mm512_maskz_cvtps_pd(0xff, _mm256_castsi256_ps(bits));
}

template <class T>
YETO_INLINE void add_lane_products(double* lanes, const T* x, const T* y, std::size_t count) {
  __m512d low = _mm512_loadu_pd(lanes);
  __m512d high = _mm512_loadu_pd(lanes + 8);
  for (std::size_t i = 0; i < count; i += kLanes) {
    low = _mm512_fmadd_pd(widened(x + i), widened(y + i), low);
    high = _mm512_fmadd_pd(widened(x + i + 8), widened(y + i + 8), high);
  }
  _mm512_storeu_pd(lanes, low);
  _mm512_storeu_pd(lanes + 8, high);
}

// One register holds the 16 values that a nibble can stand for.
YETO_INLINE void expand_nibbles(const std::uint8_t* packed, float scale, float* out) {
  float values[16];
  for (std::uint32_t nibble = 0; nibble < 16; ++nibble) {
    values[nibble] = float_of(nibble_bits(nibble)) * scale;
  }
  const __m512 table = _mm512_loadu_ps(values);
  for (std::size_t i = 0; i < kCodecBlockValues; i += 16) {
    // Each byte fills two indices, of which the lookup reads the lowest four bits.
    const __m512i bytes = _mm512_maskz_cvtepu8_epi64(0xff, _mm_loadu_si64(packed + i / 2));
    const __m512i indices = _mm512_or_si512(bytes, _mm512_maskz_slli_epi64(0xff, bytes, 28));
    _mm512_storeu_ps(out + i, _mm512_maskz_permutexvar_ps(0xffff, indices, table));
  }
}

YETO_INLINE void stream_line(void* out, const void* x) {
  _mm512_stream_si512(static_cast<__m512i*>(out), _mm512_load_si512(x));
}
YETO_INLINE void stream_fence() { _mm_sfence(); }

}  // namespace
}  // namespace yeto
#endif
