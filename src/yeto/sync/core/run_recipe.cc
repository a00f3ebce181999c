// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/run_recipe.h"

#include <algorithm>
#include <cmath>

#include "yeto/sync/core/learning_rate.h"
#include "yeto/wire/recipe.h"

namespace yeto::sync {

std::string RunRecipe::objection(Seat seat, const wire::Recipe& recipe) const {
  std::string fault = wire::recipe_fault(recipe);
  if (fault.empty() && training_) {
    fault = wire::training_difference(*training_, recipe.training);
  }
  if (fault.empty() && recipe.training.samples) {
    fault = rows_.leases().objection(seat, 1, recipe.training.samples->epoch_samples);
  }
  return fault;
}

void RunRecipe::accept(Member& member, const wire::Recipe& recipe) {
  if (!training_) {
    training_ = std::make_shared<const wire::Training>(recipe.training);
  }
  if (recipe.training.samples) {
    rows_.leases().set_rows(recipe.training.samples->epoch_samples);
  }
  member.micro_batch = recipe.micro_batch;
}

void RunRecipe::forget() {
  if (training_ && training_->samples) {
    rows_.leases().set_rows(0);
  }
  training_.reset();
}

// The run's recipe with --total-steps as a limit too.
wire::Training RunRecipe::limited() const {
  wire::Training out = *training_;
  if (options_.total_steps != 0 && (out.max_steps == 0 || options_.total_steps < out.max_steps)) {
    out.max_steps = options_.total_steps;
  }
  return out;
}

// What is left to train. The recipe's limit comes before that of --data-epochs.
wire::RowSet RunRecipe::open_rows() const {
  const wire::SampleCounts counts = training_->samples.value_or(wire::SampleCounts{});
  std::uint64_t end = counts.data_samples;
  if (end == 0 && options_.epochs > 0) {
    const double rows = std::round(options_.epochs * static_cast<double>(counts.epoch_samples));
    end =
        static_cast<std::uint64_t>(std::clamp(rows, 1.0, static_cast<double>(wire::kMaxPosition)));
  }
  return wire::RowSet(wire::RowSpan{0, end == 0 ? wire::kMaxPosition : end})
      .without(rows_.settled());
}

bool RunRecipe::reaches_limit(std::uint64_t step, std::uint64_t tokens) const {
  const auto reached = [](std::uint64_t done, std::uint64_t limit) {
    return limit != 0 && done >= limit;
  };
  return training_ && (reached(step, options_.total_steps) || reached(step, training_->max_steps) ||
                       reached(tokens, training_->max_tokens));
}

std::optional<std::uint64_t> RunRecipe::total_steps(std::uint64_t global_step) const {
  std::optional<std::uint64_t> total;
  if (const std::uint64_t steps = training_ ? limited().max_steps : options_.total_steps) {
    total = steps;
  }
  if (const std::uint64_t steps = training_ ? data_steps(*training_) : 0) {
    total = std::min(total.value_or(steps), std::max(steps, global_step));
  }
  return total;
}

}  // namespace yeto::sync
