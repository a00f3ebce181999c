// SPDX-License-Identifier: Apache-2.0
// The operations of kernels_loops_isa.h with NEON.
#pragma once

#if defined(YETO_NEON_LOOPS)
#include <arm_neon.h>

#include "yeto/tensor/kernels_loops_base.h"

namespace yeto {
namespace {

// Four values as f32.
YETO_INLINE float32x4_t loaded(const float* x) { return vld1q_f32(x); }
YETO_INLINE float32x4_t loaded(const std::uint16_t* x) {
  return vreinterpretq_f32_u32(vshll_n_u16(vld1_u16(x), 16));
}

template <class T>
YETO_INLINE void add_lane_products(double* lanes, const T* x, const T* y, std::size_t count) {
  float64x2_t total[kLanes / 2];
  for (std::size_t pair = 0; pair < kLanes / 2; ++pair) {
    total[pair] = vld1q_f64(lanes + 2 * pair);
  }
  for (std::size_t i = 0; i < count; i += kLanes) {
    for (std::size_t pair = 0; pair < kLanes / 2; pair += 2) {
      const float32x4_t a = loaded(x + i + 2 * pair);
      const float32x4_t b = loaded(y + i + 2 * pair);
      total[pair] =
          vfmaq_f64(total[pair], vcvt_f64_f32(vget_low_f32(a)), vcvt_f64_f32(vget_low_f32(b)));
      total[pair + 1] = vfmaq_f64(total[pair + 1], vcvt_high_f64_f32(a), vcvt_high_f64_f32(b));
    }
  }
  for (std::size_t pair = 0; pair < kLanes / 2; ++pair) {
    vst1q_f64(lanes + 2 * pair, total[pair]);
  }
}

// Eight bf16 values times `scale`.
YETO_INLINE void store_scaled(uint8x16_t bytes, float scale, float* out) {
  const uint16x8_t halves = vreinterpretq_u16_u8(bytes);
  vst1q_f32(out, vmulq_n_f32(vreinterpretq_f32_u32(vshll_n_u16(vget_low_u16(halves), 16)), scale));
  vst1q_f32(out + 4, vmulq_n_f32(vreinterpretq_f32_u32(vshll_high_n_u16(halves, 16)), scale));
}

// What a nibble stands for is a bf16 value, so two table lookups give its two bytes.
YETO_INLINE void expand_nibbles(const std::uint8_t* packed, float scale, float* out) {
  std::uint8_t bytes[2][16];
  for (std::uint32_t nibble = 0; nibble < 16; ++nibble) {
    bytes[0][nibble] = static_cast<std::uint8_t>(nibble_bits(nibble) >> 16U);
    bytes[1][nibble] = static_cast<std::uint8_t>(nibble_bits(nibble) >> 24U);
  }
  const uint8x16_t low_bytes = vld1q_u8(bytes[0]);
  const uint8x16_t high_bytes = vld1q_u8(bytes[1]);
  for (std::size_t i = 0; i < kCodecBlockValues; i += 32) {
    const uint8x16_t pairs = vld1q_u8(packed + i / 2);
    const uint8x16x2_t nibbles = vzipq_u8(vandq_u8(pairs, vdupq_n_u8(15)), vshrq_n_u8(pairs, 4));
    for (std::size_t half = 0; half < 2; ++half) {
      const uint8x16x2_t values = vzipq_u8(vqtbl1q_u8(low_bytes, nibbles.val[half]),
                                           vqtbl1q_u8(high_bytes, nibbles.val[half]));
      store_scaled(values.val[0], scale, out + i + 16 * half);
      store_scaled(values.val[1], scale, out + i + 16 * half + 8);
    }
  }
}

// Ordinary stores: ARM cores notice a run of whole lines by themselves.
YETO_INLINE void stream_line(void* out, const void* x) { __builtin_memcpy(out, x, kLineBytes); }
YETO_INLINE void stream_fence() {}

}  // namespace
}  // namespace yeto
#endif
