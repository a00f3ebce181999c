// SPDX-License-Identifier: Apache-2.0
// The gradient sum of a simulated island.
#include <algorithm>
#include <utility>

#include "yeto/sync/sim/island.h"
#include "yeto/sync/sim/world.h"

namespace yeto::sync::sim {

void Island::add_micro_batch() {
  const std::uint64_t wanted = std::exchange(samples_now_, 0);
  const std::uint64_t samples =
      shape_.rows == 0 ? wanted : (rows_now_.size() + shape_.rows - 1) / shape_.rows;
  // Made-up denominators differ from the samples, so that the checks notice a mix-up.
  const auto denominator =
      static_cast<double>(samples + (world_.trainer() != nullptr ? 0 : rng_.below(100)));
  client_->add_gradient({samples, denominator});
  sum_.oldest_version = sum_.samples == 0 ? version_ : sum_.oldest_version;
  sum_.samples += samples;
  sum_.denominator += denominator;
  for (const client::RowRange& row : rows_now_) {
    sum_.rows.push_back(row.epoch * world_.plan().rows + row.first);
  }
  uncomputed_ += samples;
}

// All micro-batches on the same weights are computed at once, when their sum is needed.
void Island::compute_gradient() {
  const std::uint64_t samples = std::exchange(uncomputed_, 0);
  if (samples == 0 || !values_) {
    return;
  }
  if (Observer* trainer = world_.trainer()) {
    return trainer->on_gradient(samples, version_, *values_);
  }
  for (float& value : values_->gradient()) {
    value += static_cast<float>(rng_.uniform() - 0.4) * static_cast<float>(samples);
  }
}

void Island::do_gradient_work(const client::Action& action) {
  if (std::holds_alternative<client::TakePush>(action)) {
    compute_gradient();
    pushed_sum_ = std::make_shared<const GradientSum>(std::exchange(sum_, {}));
  } else if (const auto* apply = std::get_if<client::Apply>(&action)) {
    compute_gradient();
    version_ = apply->version;
  } else if (std::holds_alternative<client::DropGradient>(action) &&
             world_.plan().breakage != Breakage::kGradientNotDropped) {
    sum_ = {};
    uncomputed_ = 0;
    if (values_) {
      std::ranges::fill(values_->gradient(), 0.0F);
    }
  }
}

}  // namespace yeto::sync::sim
