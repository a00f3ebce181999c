// SPDX-License-Identifier: Apache-2.0
// Encodes the trained values of an export, and measures what rounding keeps of their update.
// Internal to this module.
#pragma once

#include <map>
#include <string_view>
#include <vector>

#include "yeto/adapter/rounding.h"
#include "yeto/weights/safetensors.h"

namespace yeto::exporting {

// Each worker may use it from a thread of its own.
class WeightRounding {
 public:
  // `base` may be empty. It serves only the measurement, so kAuto is always stochastic.
  WeightRounding(adapter::Rounding rounding, const std::vector<weights::TensorRef>& base,
                 std::size_t workers);

  // `values` are those of the tensor from position `first` on. False if one is not finite.
  bool encode(const weights::TensorInfo& tensor, std::uint64_t first, std::span<const float> values,
              MutableByteView out, std::size_t worker);
  void log_summary() const;

 private:
  struct Worker {
    adapter::Rounder rounder;
    adapter::RoundingSums sums;
    std::vector<float> base;
  };
  adapter::Rounding rounding_;
  std::map<std::string_view, weights::TensorRef> base_;
  std::vector<Worker> workers_;
};

}  // namespace yeto::exporting
