// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/passes.h"

#include <algorithm>
#include <cmath>
#include <vector>

namespace yeto::fleet {
namespace {

constexpr double kNearlyAsFast = 1.03;
constexpr double kClearlySlower = 1.05;  // Still larger passes would only recompute more.
constexpr double kPassGrowth = 1.2;      // From one size that is tried to the next.

class PassSearch {
 public:
  PassSearch(const ModelShape& model, const TrainShape& train, const GpuStep& step,
             const PassLimits& limits, const GpuRates& rates)
      : model_(model), train_(train), step_(step), limits_(limits), rates_(rates) {}

  TrainShape pass_of(double tokens) const {
    TrainShape pass = train_;
    pass.pass_tokens = tokens;
    return fit_pass(model_, pass, limits_);
  }

  // The step in so many equal passes, without `largest`.
  PassPlan in_passes(double passes) const {
    PassPlan out;
    out.efficient_samples = std::ceil(step_.samples / passes);
    out.usual = pass_of(step_.samples * step_.mean_tokens / passes);
    out.step_s =
        passes * pass_seconds(model_, out.usual, rates_) + update_seconds(model_, train_, rates_);
    // Samples of different lengths leave the space of about half a sample empty.
    const double empty = std::min(step_.max_tokens - step_.mean_tokens, step_.mean_tokens / 2);
    out.capacity = out.efficient_samples * step_.mean_tokens + empty;
    return out;
  }

  // From one sample per pass to the most that fit.
  std::vector<PassPlan> candidates() const {
    std::vector<PassPlan> out = {in_passes(step_.samples)};
    for (auto passes = static_cast<long>(step_.samples); passes > 1;) {
      const double samples = std::ceil(kPassGrowth * out.back().efficient_samples);
      passes = std::min(passes - 1, static_cast<long>(std::ceil(step_.samples / samples)));
      const PassPlan larger = in_passes(static_cast<double>(passes));
      TrainShape leanest = train_;
      leanest.pass_tokens = larger.capacity;
      leanest.checkpointing |= limits_.may_recompute;
      if (larger.step_s > kClearlySlower * out.back().step_s ||
          !fits_with_reserve(model_, leanest, limits_.usable_bytes)) {
        break;
      }
      out.push_back(larger);
    }
    return out;
  }

  // Few steps have more tokens: the longest sample is at least two deviations above the mean.
  double fullest_step() const {
    return step_.samples * step_.mean_tokens +
           std::sqrt(step_.samples) * (step_.max_tokens - step_.mean_tokens);
  }

  // The most tokens that need no more recomputed layers than the plan's passes.
  double widened(const PassPlan& plan) const {
    const bool is_single = plan.efficient_samples == 1;  // A sample needs no spare space.
    TrainShape pass = is_single ? plan.usual : pass_of(plan.capacity);
    double fitting = std::ceil(pass.pass_tokens);
    double too_many = std::ceil(fullest_step()) + 1;
    pass.pass_tokens = too_many - 1;  // That often fits.
    while (too_many - fitting > 1) {
      if (fits_with_reserve(model_, pass, limits_.usable_bytes)) {
        fitting = pass.pass_tokens;
      } else {
        too_many = pass.pass_tokens;
      }
      pass.pass_tokens = std::floor((fitting + too_many) / 2);
    }
    const bool are_equal = step_.max_tokens == step_.mean_tokens;
    return are_equal ? std::floor(fitting / step_.max_tokens) * step_.max_tokens : fitting;
  }

 private:
  const ModelShape& model_;
  const TrainShape& train_;
  const GpuStep& step_;
  const PassLimits& limits_;
  const GpuRates& rates_;
};

}  // namespace

TrainShape fit_pass(const ModelShape& model, const TrainShape& pass, const PassLimits& limits) {
  return limits.may_recompute ? with_fewest_recomputed(model, pass, limits.usable_bytes)
                              : with_fewest_savings(model, pass, limits.usable_bytes);
}

PassPlan plan_passes(const ModelShape& model, const TrainShape& train, const GpuStep& step,
                     const PassLimits& limits, const GpuRates& rates) {
  const PassSearch search(model, train, step, limits, rates);
  PassPlan out;
  if (limits.given_tokens > 0) {
    const double passes = std::round(limits.given_samples > 0
                                         ? step.samples / limits.given_samples
                                         : step.samples * step.mean_tokens / limits.given_tokens);
    out = search.in_passes(std::max(1.0, passes));
    out.capacity = std::min(limits.given_tokens, std::ceil(search.fullest_step()));
  } else {
    const std::vector<PassPlan> plans = search.candidates();
    out = std::ranges::min(plans, {}, &PassPlan::step_s);
    out.capacity = search.widened(out);
    const auto is_fast = [&](const PassPlan& plan) {
      return plan.step_s <= kNearlyAsFast * out.step_s;
    };
    out.efficient_samples = std::ranges::find_if(plans, is_fast)->efficient_samples;
  }
  out.largest = search.pass_of(std::max(out.capacity, step.max_tokens));
  return out;
}

}  // namespace yeto::fleet
