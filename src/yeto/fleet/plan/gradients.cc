// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/gradients.h"

#include <algorithm>
#include <cmath>
#include <set>
#include <string>
#include <utility>

#include "yeto/fleet/plan/head.h"

namespace yeto::fleet {
namespace {

constexpr double kSmallerFleet = 0.75;  // From one fleet's price to the budget of the next.
constexpr int kFleetSizesMax = 8;
// The first steps are smaller, to find the largest fleet that leaves enough for its traffic.
constexpr double kSlightlySmallerFleet = 0.91;
constexpr int kSmallSteps = 3;
constexpr std::size_t kRegionsMax = 3;

void add_fleet_sizes(PlanRequest request, std::vector<Plan>& out) {
  for (int size = 0; size < kFleetSizesMax; ++size) {
    Plan plan = best_fleet(request);
    if (plan.islands.empty()) {
      return;
    }
    request.usd_h_max = (size < kSmallSteps ? kSlightlySmallerFleet : kSmallerFleet) *
                        request.budgeted(plan.figures);
    out.push_back(std::move(plan));
  }
}

}  // namespace

Together step_together(std::span<const Pace> islands, const Exchange& exchange,
                       const Priors& priors) {
  const auto count = static_cast<double>(islands.size());
  const double slowest = std::ranges::min(islands, {}, &Pace::tokens_per_s).tokens_per_s;
  const auto rate_of = [&](const Pace& it) {
    return exchange.lockstep ? slowest : it.tokens_per_s;
  };
  Together out;
  double rate = 0;
  double gpus = 0;
  double own_tokens = 0;  // In the steps that the islands would take alone.
  std::vector<Pace> paced;
  for (const Pace& pace : islands) {
    paced.emplace_back(pace).tokens_per_s = rate_of(pace);
    out.full_tokens_per_s += pace.tokens_per_s;
    rate += rate_of(pace);
    gpus += pace.gpus;
    own_tokens += pace.step_tokens;
    out.round_trip_s += rate_of(pace) * gradient_round_trip_s(pace, count, exchange, priors);
  }
  out.round_trip_s /= rate;
  out.batch = exchange.batch > 0 ? exchange.batch : std::round(own_tokens / exchange.sample_tokens);
  out.batch_min = kSamplesPerGpuMin * gpus;
  out.batch = std::max({out.batch, exchange.samples_per_gpu * gpus, 1.0});
  out.step_tokens = out.batch * exchange.sample_tokens;
  const double batch_s = computing_s(paced, {out.batch, exchange.sample_tokens}, priors);
  if (out.batch >= out.batch_min && !exchange.lockstep && exchange.max_lag > 0) {
    out.stale_share = std::min(out.round_trip_s / batch_s, 0.5);
  }
  out.interval_s = (1 - out.stale_share) * batch_s + out.round_trip_s;
  out.tokens_per_s = out.step_tokens / out.interval_s;
  out.busy = out.tokens_per_s / out.full_tokens_per_s;
  const double kept = (1 - priors.stale_loss * std::pow(out.stale_share, 1.5)) *
                      (exchange.bytes_up < kQ4Bytes ? 1 - priors.q2_loss : 1);
  const bool waits = out.round_trip_s > 0.5 * batch_s;
  for (const Pace& pace : islands) {
    const double working = out.tokens_per_s / rate * rate_of(pace) / pace.tokens_per_s;
    const bool lags = gradient_round_trip_s(pace, count, exchange, priors) >
                      (exchange.max_lag + 1) * out.interval_s;
    out.shares.push_back({1, working, lags ? 0 : working * kept, kHour / out.interval_s,
                          waits ? "rounds" : "steps"});
    out.worth_tokens_per_s += pace.tokens_per_s * out.shares.back().worth;
  }
  return out;
}

Purchase with_gradients(const PlanRequest& asked, const TrafficFreedom& freedom,
                        const Plan& fleet) {
  PlanRequest request = freedom.gradients.value_or(ExchangeSettings{}).applied_to(asked);
  const auto purchase = [&] {
    Purchase out = with_best_head(request, freedom, fleet);
    out.plan = tune_traffic(out.request, {.checkpoints = freedom.checkpoints}, fleet);
    return out;
  };
  Purchase usual = purchase();
  const Figures& figures = usual.plan.figures;
  // Two bits cost some quality, which only dear traffic justifies.
  const bool is_dear =
      figures.egress_usd_h > kTrafficShareMax * training_usd_h(usual.request, figures);
  if (!freedom.codec || !is_dear) {
    return usual;
  }
  request.job.exchange.bytes_up = request.job.exchange.bytes_down = kQ2Bytes;
  Purchase coarse = purchase();
  constexpr double kQ2GainMin = 1.1;  // Of the worth per dollar.
  return coarse.beats(usual, kQ2GainMin) ? coarse : usual;
}

std::vector<Plan> gradient_fleets(const PlanRequest& asked) {
  PlanRequest ideal = asked;  // Its islands add up, and exchange nothing.
  ideal.top = 1;
  ideal.islands_min = std::max(2, ideal.islands_min);
  ideal.job.priors.islands_loss = ideal.job.priors.interval_loss = 0;
  ideal.job.exchange.values = 0;
  std::vector<Plan> out;
  add_fleet_sizes(ideal, out);
  std::vector<Island> candidates = candidates_for(ideal).candidates;
  std::ranges::stable_sort(candidates, {},
                           [](const Island& it) { return it.usd_h.value_or(0) / it.tflops; });
  std::set<std::string> regions;
  for (const Island& island : candidates) {
    const std::string region = island.offer->cloud + ":" + island.offer->region;
    if (regions.size() < kRegionsMax && regions.insert(region).second) {
      ideal.clouds = {island.offer->cloud};
      ideal.regions = {region};
      add_fleet_sizes(ideal, out);
    }
  }
  return out;
}

bool prefers_gradients(const Purchase& gradients, const Purchase& weights, const JobSize& size,
                       bool avoids_weights) {
  const std::optional<Together>& together = gradients.plan.figures.together;
  if (!together || gradients.plan.islands.size() < 2 || !gradients.keeps_budget() ||
      std::ranges::count(together->shares, 0.0, &Share::worth) > 0 ||
      !std::ranges::all_of(gradients.plan.islands, &Island::fits_host)) {
    return false;
  }
  const PlanRequest& limits = gradients.request;
  const JobTotal ours = job_total(limits, gradients.plan, size).value_or(JobTotal{});
  const JobTotal theirs = job_total(weights.request, weights.plan, size).value_or(JobTotal{});
  const auto is_cut_short = [&](const JobTotal& total) {
    return total.hours > limits.hours_max.value_or(HUGE_VAL) ||
           total.usd.value_or(0) > limits.usd_max.value_or(HUGE_VAL);
  };
  if (is_cut_short(ours) && !is_cut_short(theirs)) {
    return false;
  }
  constexpr double kNearly = 1 + kSlowerShareMax;
  return (avoids_weights ? kNearly : 1) * gradients.worth_per_usd() >= weights.worth_per_usd() ||
         (ours.hours < kNearly * theirs.hours &&
          ours.training_usd <= kNearly * theirs.training_usd);
}

}  // namespace yeto::fleet
