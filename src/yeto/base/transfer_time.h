// SPDX-License-Identifier: Apache-2.0
// What a time limit adds for data whose size grows with the model.
#pragma once

#include <algorithm>
#include <cstdint>

#include "yeto/base/clock.h"

namespace yeto {

// Whole seconds to send or write `bytes` on a slow link or disk, and at most a day.
constexpr Nanos transfer_time(std::uint64_t bytes) {
  constexpr std::uint64_t kSlowBytesPerSecond = 10'000'000;
  constexpr std::uint64_t kSecondsMax = 86'400;
  return static_cast<Nanos>(std::min(bytes / kSlowBytesPerSecond, kSecondsMax)) * kSecond;
}

}  // namespace yeto
