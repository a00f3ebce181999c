// SPDX-License-Identifier: Apache-2.0
// The rule of --eval-every auto, for the planner and python/yeto/learner/automatic.py. Pure.
#pragma once

#include <algorithm>
#include <cmath>

namespace yeto::config {

// Training a token takes as long as so many forward passes.
inline constexpr double kForwardPassesPerToken = 3;

// The whole number of steps between evaluations in a run of `steps`. `heldout_share` is the
// held-out tokens over all trained ones, or 0 if their time does not matter. `saved_every` is the
// steps between saved versions, or 0.
inline double automatic_evaluation_steps(double steps, double heldout_share, double saved_every) {
  constexpr double kCountMin = 2;  // One at half time shows whether the second half has helped.
  constexpr double kCountMax = 20;
  constexpr double kComputeShare = 0.1;
  const double affordable =
      heldout_share > 0 ? kComputeShare * kForwardPassesPerToken / heldout_share : kCountMax;
  const double least = std::ceil(steps / std::floor(std::clamp(affordable, kCountMin, kCountMax)));
  const double saved = std::round(saved_every);
  if (saved < 1 || saved >= steps || std::abs(saved - saved_every) > 1e-6) {
    return least;
  }
  // Saved versions are evaluated anyway, so a multiple or a divisor of their interval is cheaper.
  if (saved <= least) {
    return saved * std::ceil(least / saved);
  }
  for (auto parts = static_cast<int>(saved / least); saved < 2 * least * parts; --parts) {
    if (std::fmod(saved, parts) == 0) {
      return saved / parts;
    }
  }
  return least;
}

}  // namespace yeto::config
