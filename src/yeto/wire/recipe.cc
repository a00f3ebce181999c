// SPDX-License-Identifier: Apache-2.0
#include "yeto/wire/recipe.h"

#include <algorithm>
#include <cmath>
#include <type_traits>
#include <utility>
#include <vector>

#include "yeto/base/format.h"
#include "yeto/wire/row_set.h"

namespace yeto::wire {
namespace {

bool is_within(double value, double low, double high) { return value >= low && value <= high; }
bool is_batch(std::uint64_t samples) { return samples >= 1 && samples <= kMaxBatch; }

std::vector<std::string> numbers_of(const Training& training) {
  std::vector<std::string> out;
  const auto add = [&]<class T>(const char* name, const T& value, auto... /*bound*/) {
    if constexpr (std::is_arithmetic_v<T>) {
      out.push_back(strf("{} {}", name, value));
    }
  };
  Training::fields(training, add);
  Schedule::fields(training.schedule, add);
  const SampleCounts samples = training.samples.value_or(SampleCounts{});
  SampleCounts::fields(samples, add);
  const Conventions conventions = training.conventions.value_or(Conventions{});
  Conventions::fields(conventions, add);
  return out;
}

}  // namespace

std::string recipe_fault(const Recipe& recipe) {
  const Training& it = recipe.training;
  if (!is_batch(it.batch) || !is_batch(recipe.micro_batch)) {
    return strf("the global batch and the micro-batch must have 1 to {} samples", kMaxBatch);
  }
  const std::pair<const char*, bool> checks[] = {
      {"lr", is_within(it.lr, 0, 10)},
      {"beta1", it.beta1 >= 0 && it.beta1 < 1},
      {"beta2", it.beta2 >= 0 && it.beta2 < 1},
      {"weight_decay", is_within(it.weight_decay, 0, 1)},
      {"epsilon", !it.conventions || is_within(it.conventions->epsilon, 1e-30, 1)},
      {"clip", it.clip > 0},
      {"warmup", is_within(it.schedule.warmup, 0, 1)},
      {"min_ratio", is_within(it.schedule.min_ratio, 0, 1)},
      {"decay", is_within(it.schedule.decay, 0, 1)},
      {"epoch_samples", !it.samples || (it.samples->epoch_samples >= 1 &&
                                        it.samples->epoch_samples <= kMaxPosition)},
      {"data_samples", !it.samples || it.samples->data_samples <= kMaxPosition},
      {"tensors", std::ranges::all_of(it.tensors, [&](std::uint8_t bits) {
         return bits <= (Training::kDecays | Training::kMuon |
                         (it.expert_rank > 0 ? Training::kExpertColumns : 0));
       })}};
  for (const auto& [name, is_good] : checks) {
    if (!is_good) {
      return strf("{} is out of range", name);
    }
  }
  return {};
}

std::string training_difference(const Training& run, const Training& island) {
  const std::vector<std::string> ours = numbers_of(run);
  const std::vector<std::string> theirs = numbers_of(island);
  if (const auto [a, b] = std::ranges::mismatch(ours, theirs); a != ours.end()) {
    return strf("the run has {}, the island {}", *a, *b);
  }
  if (run.schedule != island.schedule) {
    return "the learning rate schedules differ";
  }
  return run == island ? "" : "the optimizer or the weight decay of a tensor differs";
}

bool is_valid(const GradientPush& push, const Training& training) {
  // A fixed batch needs all its samples, even those that add nothing to the loss.
  const bool has_weight = training.samples ? push.denominator >= 0 : push.denominator > 0;
  return push.samples >= 1 && push.samples <= 2 * kMaxBatch && push.stale <= push.samples &&
         has_weight && std::isfinite(push.denominator);
}

}  // namespace yeto::wire
