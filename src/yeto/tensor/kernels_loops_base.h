// SPDX-License-Identifier: Apache-2.0
// What all loops share. See kernels_loops.h.
#pragma once

#include "yeto/tensor/bf16.h"
#include "yeto/tensor/kernels.h"

namespace yeto {
namespace {

#define YETO_INLINE [[gnu::always_inline]] inline
#define YETO_ALWAYS __attribute__((always_inline))

// A step works on so many values at a time: few enough that they stay in the first-level cache next
// to one line of each of a dozen streams, whatever the streams' addresses are.
constexpr std::size_t kMini = 64;
constexpr std::size_t kLineBytes = 64;

YETO_INLINE std::uint32_t bits_of(float value) { return __builtin_bit_cast(std::uint32_t, value); }
YETO_INLINE float float_of(std::uint32_t bits) { return __builtin_bit_cast(float, bits); }

constexpr std::uint32_t kExponent = 0x7f800000U;
// 1 if the value is an infinity or NaN.
YETO_INLINE std::uint32_t not_finite(float value) {
  return (bits_of(value) & kExponent) == kExponent ? 1U : 0U;
}
YETO_INLINE std::uint32_t not_finite(std::uint16_t value) {
  return (value & 0x7f80U) == 0x7f80U ? 1U : 0U;
}

// Asks for the kMini values that lie this far past `x`. With a dozen streams the processor's own
// prefetcher leaves the memory idle part of the time. An address past the end does no harm.
constexpr std::uintptr_t kAheadBytes = 512;
template <class T>
YETO_INLINE void fetch_ahead(const T* x) {
  const std::uintptr_t ahead = reinterpret_cast<std::uintptr_t>(x) + kAheadBytes;
  for (std::size_t line = 0; line < kMini * sizeof(T); line += kLineBytes) {
    __builtin_prefetch(reinterpret_cast<const void*>(ahead + line));
  }
}

// Asks for the block of values that comes two after the one at `x`.
template <class T>
YETO_INLINE void fetch_block_ahead(const T* x, std::size_t count = kCodecBlockValues) {
  const std::uintptr_t ahead =
      reinterpret_cast<std::uintptr_t>(x) + 2 * kCodecBlockValues * sizeof(T);
  for (std::size_t line = 0; line < count * sizeof(T); line += kLineBytes) {
    __builtin_prefetch(reinterpret_cast<const void*>(ahead + line), 0, 2);
  }
}

// A q4 level is an exponent counted from here.
constexpr std::int32_t kLevelZero = 127 - 7;
// Levels change at 2^(k+½) in f32, k = −7 … −1: bits k+127 and 0x3504f3. Adding this carries into
// the exponent exactly there.
constexpr std::uint32_t kToNextLevel = 0x00800000U - 0x003504f3U;

// The bits of what a q4 nibble stands for, as a share of its block's scale.
YETO_INLINE constexpr std::uint32_t nibble_bits(std::uint32_t nibble) {
  const std::uint32_t level = nibble & 7U;
  const std::uint32_t power = ((level + kLevelZero) << 23U) | ((nibble & 8U) << 28U);
  return level != 0 ? power : 0U;
}

YETO_INLINE float as_f32(float value) { return value; }
YETO_INLINE float as_f32(std::uint16_t value) { return f32_from_bf16(value); }

}  // namespace
}  // namespace yeto
