// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/cheap_extras.h"

#include <algorithm>
#include <utility>

#include "yeto/fleet/plan/head.h"

namespace yeto::fleet {
namespace {

constexpr double kUncompressedWorthMin = 0.98;
// Of a step. Islands wait above a half, so the link may be twice as slow as the plan assumes.
constexpr double kRoundTripShareMax = 0.25;
constexpr double kSnapshotsWorthMin = 1 / 1.05;

// Takes the settings of `trial` if the same machines then keep so much of their worth per dollar.
bool take_if_cheap(PlanRequest trial, double worth_min, Purchase& purchase) {
  // An unknown price of traffic must not count as free here.
  const auto priced = [&](PlanRequest request) {
    request.job.guesses_egress = true;
    return Purchase{request, replanned(request, purchase.plan)};
  };
  const Purchase then = priced(trial);
  if (then.worth_per_usd() < worth_min * priced(purchase.request).worth_per_usd() ||
      !keeps_limits(then.request, then.plan) ||
      !std::ranges::all_of(then.plan.islands, &Island::fits_host)) {
    return false;
  }
  purchase.request = std::move(trial);
  change_settings(purchase.request, purchase.plan);
  return true;
}

void compress_less(Purchase& purchase) {
  for (const FloatCodec& codec : kFloatCodecs) {
    PlanRequest trial = purchase.request;
    trial.job.exchange.bytes_up = trial.job.exchange.bytes_down = codec.bytes;
    size_head(trial, purchase.plan);
    if (const double gib = trial.job.exchange.head.memory_gib;
        gib > 0 && gib * kGb < trial.job.syncer_bytes()) {
      continue;
    }
    const Together steps = replanned(trial, purchase.plan).figures.together.value_or(Together{});
    if (steps.round_trip_s <= kRoundTripShareMax * steps.interval_s &&
        take_if_cheap(std::move(trial), kUncompressedWorthMin, purchase)) {
      return;
    }
  }
}

}  // namespace

const char* codec_name_of(double bytes) {
  const auto* const codec = std::ranges::find(kFloatCodecs, bytes, &FloatCodec::bytes);
  return codec != std::end(kFloatCodecs) ? codec->name : bytes == kQ2Bytes ? "q2" : "q4";
}

void add_cheap_extras(const TrafficFreedom& freedom, Purchase& purchase) {
  const Exchange exchange = purchase.request.job.exchange;
  if (!purchase.plan.figures.together) {
    return;
  }
  const bool is_fleet = purchase.plan.islands.size() > 1;
  if (freedom.float_gradients && is_fleet && exchanges_gradients(exchange.mode) &&
      exchange.bytes_up == kQ4Bytes) {
    compress_less(purchase);
  }
  // Then only snapshots have the optimizer state.
  const bool uploads_only_weights = trains_alone(exchange.mode) && exchange.bytes_up == 4;
  if (freedom.snapshot_bucket && (merges_weights(exchange.mode) || uploads_only_weights)) {
    PlanRequest trial = purchase.request;
    trial.job.copies.snapshot = *freedom.snapshot_bucket;
    take_if_cheap(std::move(trial), kSnapshotsWorthMin, purchase);
  }
}

}  // namespace yeto::fleet
