// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/learning_rate.h"

#include <algorithm>
#include <cmath>
#include <numbers>

namespace yeto::sync {

double rate_share(const wire::Schedule& schedule, double progress) {
  using enum wire::ScheduleKind;
  if (progress < schedule.warmup) {
    return progress / schedule.warmup;
  }
  const double begin =
      schedule.kind == kWsd ? std::max(schedule.warmup, 1 - schedule.decay) : schedule.warmup;
  if (schedule.kind == kConstant || progress <= begin || begin >= 1) {
    return 1.0;
  }
  double done = (progress - begin) / (1 - begin);
  if (schedule.kind == kCosine) {
    done = 0.5 - 0.5 * std::cos(std::numbers::pi * done);
  }
  return 1.0 - (1.0 - schedule.min_ratio) * done;
}

namespace {

// The steps that train the first `samples`.
std::uint64_t steps_for(const wire::Training& training, std::uint64_t samples) {
  const auto batches = [&](std::uint64_t count) {
    return (count + training.batch - 1) / training.batch;
  };
  const std::uint64_t epoch = training.trainer_epoch();
  return epoch == 0 ? batches(samples)
                    : samples / epoch * batches(epoch) + batches(samples % epoch);
}

// As the schedulers of Transformers, whose warmup begins with a rate of zero.
double trainer_rate(const wire::Training& training, std::uint64_t steps_done, std::uint64_t steps) {
  const auto share = [&](std::uint64_t part) {
    return static_cast<double>(part) / static_cast<double>(steps);
  };
  wire::Schedule schedule = training.schedule;
  schedule.warmup = share(training.warmup_steps);
  return training.lr * rate_share(schedule, std::min(1.0, share(steps_done)));
}

}  // namespace

std::uint64_t data_steps(const wire::Training& training) {
  return training.samples ? steps_for(training, training.samples->data_samples) : 0;
}

double learning_rate(const wire::Training& training, std::uint64_t step, double tokens,
                     std::uint64_t samples_done) {
  const auto [fewer, more] = std::minmax({training.max_steps, data_steps(training)});
  if (training.trainer_epoch() > 0 && more > 0) {
    return trainer_rate(training, step - 1, fewer > 0 ? fewer : more);
  }
  const auto share_of = [](double done, std::uint64_t all) {
    return all == 0 ? 0.0 : std::min(1.0, done / static_cast<double>(all));
  };
  const double steps = static_cast<double>(step) - 0.5;
  if (step <= training.warmup_steps) {
    return training.lr * share_of(steps + 0.5, training.warmup_steps);
  }
  const double batches = static_cast<double>(samples_done) / static_cast<double>(training.batch);
  const double progress = std::max(
      {share_of(steps, training.max_steps), share_of(tokens, training.max_tokens),
       share_of(tokens, training.data_tokens), share_of(batches + 0.5, data_steps(training))});
  if (progress == 0) {
    return training.lr;  // The run has no planned end.
  }
  wire::Schedule schedule = training.schedule;
  if (training.warmup_steps > 0) {
    schedule.warmup = progress * (static_cast<double>(training.warmup_steps) - 0.5) / steps;
  }
  return training.lr * rate_share(schedule, progress);
}

}  // namespace yeto::sync
