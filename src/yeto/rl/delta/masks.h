// SPDX-License-Identifier: Apache-2.0
// Masks over groups of 64 values, where bit i stands for value i. Internal to this module.
#pragma once

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>

#if defined(__x86_64__)
#include <immintrin.h>
#endif

namespace yeto::rl {

inline constexpr std::size_t kGroup = 64;
inline constexpr std::size_t kClasses = 6;
inline constexpr std::size_t kWindow = 16;
// Ascending exponents. Class c holds those above limit c - 1, up to and including limit c.
using Limits = std::array<std::uint8_t, kClasses - 1>;
using LimitMasks = std::array<std::uint64_t, kClasses - 1>;

constexpr std::uint8_t exponent_of(std::uint16_t value) {
  return static_cast<std::uint8_t>(value >> 7U);
}

struct PortableMasks {
  // Packs 64 bytes that are 0 or 1. The compiler vectorises the loops that make them.
  static std::uint64_t pack(const std::array<std::uint8_t, kGroup>& flags) {
    std::uint64_t mask = 0;
    const auto words = std::bit_cast<std::array<std::uint64_t, kGroup / 8>>(flags);
    for (std::size_t i = 0; i < words.size(); ++i) {
      mask |= (words[i] * 0x0102040810204080U) >> 56U << (8 * i);
    }
    return mask;
  }
  static std::uint64_t different(const std::uint16_t* left, const std::uint16_t* right) {
    std::array<std::uint8_t, kGroup> flags{};
    for (std::size_t i = 0; i < kGroup; ++i) {
      flags[i] = static_cast<std::uint8_t>(left[i] != right[i]);
    }
    return pack(flags);
  }
  // For each limit, the values with a larger exponent.
  static LimitMasks above(const std::uint16_t* values, const Limits& limits) {
    LimitMasks masks{};
    std::array<std::uint8_t, kGroup> flags{};
    for (std::size_t c = 0; c < limits.size(); ++c) {
      for (std::size_t i = 0; i < kGroup; ++i) {
        flags[i] = static_cast<std::uint8_t>(exponent_of(values[i]) > limits[c]);
      }
      masks[c] = pack(flags);
    }
    return masks;
  }
  // How many of kWindow ascending ranks are at most `rank`.
  static std::size_t count_up_to(const std::uint32_t* ranks, std::uint32_t rank) {
    return static_cast<std::size_t>(
        std::count_if(ranks, ranks + kWindow, [&](std::uint32_t one) { return one <= rank; }));
  }
  // The mask without its `count` lowest set bits; at least the lowest remaining one is kept.
  static std::uint64_t skip(std::uint64_t mask, std::uint64_t count) {
    for (; count > 0; --count) {
      mask &= mask - 1;
    }
    return mask;
  }
};

#if defined(__x86_64__)
#define YETO_DELTA_V3 gnu::target("avx2,bmi,bmi2,popcnt,lzcnt")

// NOLINTBEGIN(portability-simd-intrinsics)
struct V3Masks {
  [[YETO_DELTA_V3]] static __m256i load(const void* values) {
    return _mm256_loadu_si256(static_cast<const __m256i*>(values));
  }
  [[YETO_DELTA_V3]] static __m256i narrow(__m256i low, __m256i high) {
    return _mm256_permute4x64_epi64(_mm256_packs_epi16(low, high), 0xd8);
  }
  [[YETO_DELTA_V3]] static std::uint64_t pack(__m256i low, __m256i high) {
    return static_cast<std::uint32_t>(_mm256_movemask_epi8(low)) |
           static_cast<std::uint64_t>(_mm256_movemask_epi8(high)) << 32U;
  }
  [[YETO_DELTA_V3]] static __m256i equal(const std::uint16_t* left, const std::uint16_t* right) {
    return narrow(_mm256_cmpeq_epi16(load(left), load(right)),
                  _mm256_cmpeq_epi16(load(left + 16), load(right + 16)));
  }
  // The exponents of 32 values minus 128, because AVX2 compares only signed bytes.
  [[YETO_DELTA_V3]] static __m256i exponents(const std::uint16_t* values) {
    return _mm256_xor_si256(narrow(_mm256_srai_epi16(_mm256_slli_epi16(load(values), 1), 8),
                                   _mm256_srai_epi16(_mm256_slli_epi16(load(values + 16), 1), 8)),
                            _mm256_set1_epi8(-128));
  }
  [[YETO_DELTA_V3]] static std::uint64_t different(const std::uint16_t* left,
                                                   const std::uint16_t* right) {
    return ~pack(equal(left, right), equal(left + 32, right + 32));
  }
  [[YETO_DELTA_V3]] static LimitMasks above(const std::uint16_t* values, const Limits& limits) {
    const __m256i low = exponents(values);
    const __m256i high = exponents(values + 32);
    LimitMasks masks{};
    for (std::size_t c = 0; c < limits.size(); ++c) {
      const __m256i limit = _mm256_set1_epi8(static_cast<char>(limits[c] - 128));
      masks[c] = pack(_mm256_cmpgt_epi8(low, limit), _mm256_cmpgt_epi8(high, limit));
    }
    return masks;
  }
  [[YETO_DELTA_V3]] static std::size_t count_up_to(const std::uint32_t* ranks, std::uint32_t rank) {
    const __m256i limit = _mm256_set1_epi32(static_cast<int>(rank));
    const std::uint64_t larger =
        pack(_mm256_cmpgt_epi32(load(ranks), limit), _mm256_cmpgt_epi32(load(ranks + 8), limit));
    return static_cast<std::size_t>(std::countr_zero(larger)) / sizeof(rank);
  }
  [[YETO_DELTA_V3]] static std::uint64_t skip(std::uint64_t mask, std::uint64_t count) {
    return _pdep_u64(std::uint64_t{1} << count, mask);
  }
};
// NOLINTEND(portability-simd-intrinsics)
#endif

}  // namespace yeto::rl
