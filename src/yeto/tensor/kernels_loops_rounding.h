// SPDX-License-Identifier: Apache-2.0
// Stochastic rounding, and the error of a rounding. See kernels_loops.h.
#pragma once

#include "yeto/tensor/kernels_loops_base.h"

namespace yeto {
namespace {

// A counter-based generator, with the multipliers of MurmurHash3's finalizer.
YETO_INLINE std::uint32_t random_bits(std::uint32_t seed, std::uint32_t position) {
  std::uint32_t bits = (position * 0x9e3779b9U) ^ seed;
  bits = (bits ^ (bits >> 16U)) * 0x85ebca6bU;
  bits = (bits ^ (bits >> 13U)) * 0xc2b2ae35U;
  return bits ^ (bits >> 16U);
}

void round_stochastic(const float* __restrict x, float* __restrict out,
                      const StochasticRounding& given, std::size_t count) {
  const StochasticRounding rule = given;
  std::uint32_t position = rule.first;
  for (std::size_t i = 0; i < count; ++i, ++position) {
    const std::uint32_t sign = bits_of(x[i]) & 0x80000000U;
    const std::uint32_t magnitude = bits_of(x[i]) ^ sign;
    // Subnormal values are as far apart as the smallest normal ones, so they are rounded there.
    const std::uint32_t is_subnormal = 0U - (magnitude < bits_of(rule.min_normal) ? 1U : 0U);
    const float shift = float_of(bits_of(rule.min_normal) & is_subnormal);
    const std::uint32_t dropped = magnitude < bits_of(rule.max_finite) ? rule.dropped_bits : 0U;
    const std::uint32_t shifted = bits_of(float_of(magnitude) + shift);
    const std::uint32_t noise = random_bits(rule.seed, position) & dropped;
    out[i] = float_of(sign | bits_of(float_of((shifted + noise) & ~dropped) - shift));
  }
}

ErrorSums error_sums(const float* base, const float* x, const float* rounded, std::size_t count) {
  float updates[kLanes] = {};
  float errors[kLanes] = {};
  float products[kLanes] = {};
  const auto add = [&](std::size_t at, std::size_t lanes) YETO_ALWAYS {
#pragma GCC unroll 1  // This is the loop to vectorise.
    for (std::size_t lane = 0; lane < lanes; ++lane) {
      const float update = x[at + lane] - base[at + lane];
      const float error = rounded[at + lane] - x[at + lane];
      updates[lane] += update * update;
      errors[lane] += error * error;
      products[lane] += error * update;
    }
  };
  const std::size_t whole = count / kLanes * kLanes;
  for (std::size_t at = 0; at < whole; at += kLanes) {
    add(at, kLanes);
  }
  add(whole, count - whole);
  ErrorSums sums = {0, 0, 0};
  for (std::size_t lane = 0; lane < kLanes; ++lane) {
    sums.update_squares += static_cast<double>(updates[lane]);
    sums.error_squares += static_cast<double>(errors[lane]);
    sums.error_times_update += static_cast<double>(products[lane]);
  }
  return sums;
}

}  // namespace
}  // namespace yeto
