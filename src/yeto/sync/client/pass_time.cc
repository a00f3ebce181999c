// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/client/pass_time.h"

#include <algorithm>
#include <cmath>
#include <numeric>

namespace yeto::sync::client {
namespace {

constexpr double kEvidenceKept = 0.95;
// A stall says little, so it counts as so many times the expected time.
constexpr double kLongestStall = 4;

double relative_change(double from, double to) { return 2 * (to - from) / (to + from); }

}  // namespace

void PassTime::add(std::uint64_t samples, double seconds) {
  if (seconds <= 0 || samples == 0) {
    return;
  }
  Pass pass{static_cast<double>(samples), seconds};
  if (++count_ <= 2) {  // The first one includes the warm-up.
    mean_ = last_ = pass;
    return;
  }
  pass.seconds = std::min(seconds, kLongestStall * seconds_of(samples));
  if (const double size = relative_change(last_.samples, pass.samples); size != 0) {
    const double time = relative_change(last_.seconds, pass.seconds);
    evidence_ = kEvidenceKept * evidence_ + size * size;
    elasticity_ += size * (time - elasticity_ * size) / evidence_;
  }
  last_ = pass;
  mean_ = {std::midpoint(mean_.samples, pass.samples), std::midpoint(mean_.seconds, pass.seconds)};
}

double PassTime::seconds_of(std::uint64_t samples) const {
  const double size = count_ == 0 ? 0 : static_cast<double>(samples) / mean_.samples;
  return mean_.seconds * std::lerp(1.0, size, std::clamp(elasticity_, 0.0, 1.0));
}

}  // namespace yeto::sync::client
