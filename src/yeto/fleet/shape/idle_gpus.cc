// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/shape/idle_gpus.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/config/conditions.h"

namespace yeto::fleet {
namespace {

constexpr double kBusyMin = 0.75;
constexpr int kBatchGrowthMax = 64;
constexpr double kEpochStepsMin = 32;  // A batch that leaves fewer is not offered.

double busy_share(const Plan& plan) {
  return plan.figures.together ? plan.figures.together->busy : 1;
}

// The largest part of the fleet that is busy, or else the busiest one.
std::optional<Purchase> fewer_gpus(const PlanRequest& asked, const TrafficFreedom& freedom,
                                   const ShapeAnswer& answer) {
  std::optional<Purchase> out;
  double busy = busy_share(answer.plan);
  const auto consider = [&](const std::vector<Island>& islands) {
    Purchase one = best_exchange(asked, freedom, job_size(answer), plan_of(asked, islands)).chosen;
    const bool changes_training = merges_weights(one.request.job.exchange.mode) &&
                                  !merges_weights(answer.request.job.exchange.mode);
    if (!changes_training && busy_share(one.plan) > busy) {
      busy = busy_share(one.plan);
      out = std::move(one);
    }
  };
  std::vector<Island> islands = answer.plan.islands;
  std::ranges::stable_sort(islands, std::greater{}, &Island::tflops);
  while (busy < kBusyMin && islands.size() > 1) {
    islands.pop_back();
    consider(islands);
  }
  Slot slot = islands.front().slot;
  slot.options.erase("type");
  while (busy < kBusyMin && slot.nodes * slot.count > 1) {
    (slot.nodes > 1 ? slot.nodes : slot.count) /= 2;
    slot.hosts.resize(std::min(slot.hosts.size(), static_cast<std::size_t>(slot.nodes)));
    const Island smaller = rent_island(answer.request.job, slot);
    if (smaller.usd_h && smaller.fitted.fits && smaller.fits_host()) {
      consider({smaller});
    }
  }
  return out;
}

// Doubles the batch until the same machines are busy.
std::optional<Purchase> larger_batch(PlanRequest request, TrafficFreedom freedom,
                                     const ShapeAnswer& answer) {
  const Exchange& now = answer.request.job.exchange;
  const DataSize& data = answer.data;
  const double epoch_tokens =
      data.epoch_examples.value_or(HUGE_VAL) * data.example_tokens.value_or(now.sample_tokens);
  for (int growth = 2; growth <= kBatchGrowthMax; growth *= 2) {
    const double batch = growth * std::ceil(now.batch);
    if (batch * now.sample_tokens * kEpochStepsMin > epoch_tokens) {
      break;
    }
    request.job.exchange.batch = batch;
    request.job.exchange.sample_tokens = now.sample_tokens;
    request.job.exchange.batch_is_capped = false;
    for (std::optional<ExchangeSettings>* settings : {&freedom.gradients, &freedom.none}) {
      if (settings->has_value()) {
        (*settings)->exchange.batch = batch;
      }
    }
    Purchase one = best_exchange(request, freedom, job_size(answer), answer.plan).chosen;
    if (busy_share(one.plan) >= kBusyMin &&
        (merges_weights(now.mode) || !merges_weights(one.request.job.exchange.mode))) {
      return one;
    }
  }
  return std::nullopt;
}

}  // namespace

std::optional<IdleAdvice> advise_on_idle_gpus(const PlanRequest& asked,
                                              const TrafficFreedom& freedom,
                                              const ShapeAnswer& answer) {
  const Exchange& exchange = answer.request.job.exchange;
  if (busy_share(answer.plan) >= kBusyMin || !answer.chosen.errors.empty() || exchange.lockstep) {
    return std::nullopt;
  }
  IdleAdvice out;
  out.fewer_gpus = fewer_gpus(asked, freedom, answer);
  if (exchange.batch > 0) {
    out.larger_batch = larger_batch(asked, freedom, answer);
  }
  return out;
}

std::string fewer_gpus_flag(const Purchase& offer) {
  FleetSpec fleet;
  for (const Island& island : offer.plan.islands) {
    fleet.slots.push_back(island.slot);
  }
  const Slot& first = fleet.slots.front();
  if (const auto count = std::ssize(fleet.slots);
      count > 1 && std::ranges::count(fleet.slots, first.text(), &Slot::text) == count) {
    return strf("--gpu={}*{}", count, first.text());
  }
  return "--gpu=" + fleet.text();
}

std::string larger_batch_flag(const FlagValues& flags, const Purchase& offer) {
  return strf("--{}={:.0f}",
              flags.has("global-batch-size") ? "global-batch-size" : "batch-examples",
              offer.request.job.exchange.batch);
}

}  // namespace yeto::fleet
