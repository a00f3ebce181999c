// SPDX-License-Identifier: Apache-2.0
// PassTime: how long a micro-batch takes, by its size. A busy device takes twice as long for twice
// the samples, and a half-empty one no longer. Which it is shows only when the size changes, so the
// first is assumed until then. Not thread-safe.
#pragma once

#include <cstdint>

namespace yeto::sync::client {

class PassTime {
 public:
  void add(std::uint64_t samples, double seconds);
  // 0 until a micro-batch is measured. `seconds_of(0)` is the part that every size takes.
  double seconds_of(std::uint64_t samples) const;

 private:
  struct Pass {
    double samples = 0;
    double seconds = 0;
  };

  std::uint64_t count_ = 0;
  Pass last_;
  Pass mean_;
  // The relative change of the time for one of the size, fitted by least squares, and its weight.
  double elasticity_ = 1;
  double evidence_ = 0.1;
};

}  // namespace yeto::sync::client
