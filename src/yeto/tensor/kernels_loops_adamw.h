// SPDX-License-Identifier: Apache-2.0
// The AdamW step of a gradient round. See kernels_loops.h.
#pragma once

#include "yeto/tensor/kernels_loops_step.h"

namespace yeto {
namespace {

constexpr float kAdamEpsilon = 1e-8F;

// Values [at, at + count), count ≤ kMini. Returns 0 if all is finite.
YETO_INLINE std::uint32_t adamw_values(const AdamStep& step, float* __restrict ahead,
                                       std::size_t at, std::size_t count) {
  alignas(kLineBytes) float values[kMini];
  alignas(kLineBytes) float momentum[kMini];
  alignas(kLineBytes) float variance[kMini];
  std::uint32_t bad = 0;
  for (std::size_t i = 0; i < count; ++i) {
    const float g = step.new_values[at + i] * step.gradient_scale;
    const float m = step.momentum[at + i] + step.one_minus_beta1 * (g - step.momentum[at + i]);
    const float v = step.beta2 * step.variance[at + i] + step.one_minus_beta2 * g * g;
    const float update =
        step.step_size * m / (__builtin_sqrtf(v) * step.root_correction + kAdamEpsilon);
    const float value = step.values[at + i] * step.decay - update;
    const float published = value - step.look_ahead * update;
    values[i] = value;
    momentum[i] = m;
    variance[i] = v;
    ahead[at + i] = published;
    bad |= not_finite(v) | not_finite(published);
  }
  store_values(step.new_values + at, values, count, false);
  store_values(step.new_momentum + at, momentum, count, false);
  store_values(step.new_variance + at, variance, count, false);
  return bad;
}

bool adamw(const AdamStep& given, float* ahead, std::size_t count) {
  const AdamStep step = given;  // No store can change a local copy, so it stays in registers.
  std::uint32_t bad = 0;
  std::size_t at = 0;
  for (; at + kMini <= count; at += kMini) {
    bad |= adamw_values(step, ahead, at, kMini);
  }
  return (bad | adamw_values(step, ahead, at, count - at)) == 0;
}

}  // namespace
}  // namespace yeto
