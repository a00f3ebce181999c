// SPDX-License-Identifier: Apache-2.0
#include "yeto/export/weight_rounding.h"

#include "yeto/base/log.h"
#include "yeto/tensor/values.h"

namespace yeto::exporting {

WeightRounding::WeightRounding(adapter::Rounding rounding,
                               const std::vector<weights::TensorRef>& base, std::size_t workers)
    : rounding_(rounding == adapter::Rounding::kAuto ? adapter::Rounding::kStochastic : rounding),
      workers_(workers) {
  for (const weights::TensorRef& tensor : base) {
    if (is_weight_dtype(tensor.info->dtype)) {
      base_.emplace(tensor.info->name, tensor);
    }
  }
}

bool WeightRounding::encode(const weights::TensorInfo& tensor, std::uint64_t first,
                            std::span<const float> values, MutableByteView out,
                            std::size_t worker) {
  Worker& own = workers_[worker];
  own.base.clear();
  if (const auto found = base_.find(tensor.name); found != base_.end()) {
    adapter::read_base_values(found->second, first, values.size(), own.base);
  }
  const auto sums =
      own.rounder.encode({tensor.name, first, values, own.base}, tensor.dtype, rounding_, out);
  own.sums += sums.value_or(adapter::RoundingSums{});
  return sums.has_value();
}

void WeightRounding::log_summary() const {
  adapter::RoundingSums total;
  for (const Worker& worker : workers_) {
    total += worker.sums;
  }
  if (const auto method = total.method()) {
    log(LogLevel::kInfo, "export", "{}{}",
        adapter::rounding_text(*method, total.kept(), total.noise()),
        base_.empty() ? " (--base MODEL measures it)" : "");
  }
}

}  // namespace yeto::exporting
