// SPDX-License-Identifier: Apache-2.0
// The AdamW step of a gradient round. See kernels_loops.h.
#pragma once

#include "yeto/tensor/kernels_loops_base.h"

namespace yeto {
namespace {

bool adamw(const AdamStep& given, float* ahead, std::size_t count) {
  const AdamStep step = given;  // No store can change a local copy, so it stays in registers.
  std::uint32_t bad = 0;
#if !defined(__clang__)
#pragma GCC ivdep  // There are too many arrays for g++ to test whether they overlap.
#endif
  for (std::size_t i = 0; i < count; ++i) {
    const float g = step.new_values[i] * step.gradient_scale;
    const float m = step.momentum[i] + step.one_minus_beta1 * (g - step.momentum[i]);
    const float v = step.beta2 * step.variance[i] + step.one_minus_beta2 * g * g;
    const float update =
        step.step_size * m / (__builtin_sqrtf(v) * step.root_correction + step.epsilon);
    const float value = step.values[i] * step.decay - update;
    const float published = value - step.look_ahead * update;
    step.new_values[i] = value;
    step.new_momentum[i] = m;
    step.new_variance[i] = v;
    ahead[i] = published;
    bad |= not_finite(v) | not_finite(published);
  }
  return bad == 0;
}

}  // namespace
}  // namespace yeto
