// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/speed.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "yeto/sync/round/round.h"

namespace yeto::fleet {
namespace {

constexpr double kBits = 8;
constexpr double kWorthMin = 0.5;

double kth_smallest(std::vector<double> values, int k) {
  const auto kth = values.begin() + (k - 1);
  std::nth_element(values.begin(), kth, values.end());
  return *kth;
}

// From a pull to the broadcast of one fragment.
double round_s(const Exchange& exchange, const Link& link, double merge_s) {
  const double moved = exchange.bytes_up / link.up_bit_s + exchange.bytes_down / link.down_bit_s;
  return link.round_trip_s + merge_s + kBits * exchange.values / exchange.fragments * moved;
}

// Seconds between merges of one fragment: as many steps as asked for of the island that completes
// the quorum, but no faster than rounds pass and the syncer's network carries.
double merge_interval_s(std::span<const Pace> islands, const Exchange& exchange,
                        const Priors& priors) {
  const auto count = static_cast<double>(islands.size());
  const double merge_s = exchange.values / exchange.fragments * count / priors.merge_values_s;
  std::vector<double> steps;
  std::vector<double> rounds;
  for (const Pace& pace : islands) {
    steps.push_back(pace.step_s);
    rounds.push_back(round_s(exchange, pace.link, merge_s));
  }
  const int quorum = quorum_for(islands.size(), exchange);
  return std::max(
      {exchange.interval_steps * kth_smallest(std::move(steps), quorum),
       exchange.fragments * kth_smallest(std::move(rounds), quorum) / exchange.pipeline,
       count * kBits * exchange.bytes_both() / (priors.syncer_used * priors.syncer_bit_s)});
}

// What a token is worth that was trained so many steps away from the others.
double worth_of(double interval_steps, const Priors& priors) {
  const double doubled = std::log2(interval_steps / priors.interval_steps_free);
  return doubled <= 0 ? 1 : std::max(kWorthMin, 1 - priors.interval_loss * doubled);
}

}  // namespace

double flops_per_token(const ModelShape& model, const TrainShape& train) {
  const double again = train.checkpointing ? 2 : 0;
  const double linear = (4 + (train.full ? 2 : 0) + again) * model.active;
  return linear + (6 + again) * model.layers * model.heads * model.head_dim * train.seq_len;
}

double transfer_s(const Exchange& exchange, const Link& link, const Priors& priors) {
  return kBits * exchange.values *
         std::max(exchange.bytes_up / link.up_bit_s, exchange.bytes_down / link.down_bit_s) /
         priors.link_used;
}

int quorum_for(std::size_t islands, const Exchange& exchange) {
  if (exchange.everybody || exchange.quorum > 0) {
    const int all = static_cast<int>(islands);
    return exchange.everybody ? all : std::min(all, exchange.quorum);
  }
  const auto learners = static_cast<std::uint32_t>(islands);
  sync::RoundOptions options;
  options.learners = learners;
  return static_cast<int>(sync::quorum_of(options, learners));
}

double islands_factor(int islands, const Priors& priors) {
  return 1 - priors.islands_loss * std::log2(islands);
}

Together train_together(std::span<const Pace> islands, const Exchange& exchange,
                        const Priors& priors) {
  Together out;
  out.interval_s = merge_interval_s(islands, exchange, priors);
  for (const Pace& pace : islands) {
    const double own_s = transfer_s(exchange, pace.link, priors);
    const double late = std::max(0.0, std::ceil(own_s / out.interval_s) - 1);
    Share share;
    share.interval_steps = std::max(out.interval_s, own_s) / pace.step_s;
    share.worth = late > exchange.max_lag
                      ? 0
                      : worth_of(share.interval_steps, priors) *
                            sync::late_factor(static_cast<std::uint64_t>(late), 0, true);
    out.tokens_per_s += pace.tokens_per_s * share.worth;
    out.shares.push_back(share);
  }
  out.tokens_per_s *= islands_factor(static_cast<int>(islands.size()), priors);
  return out;
}

}  // namespace yeto::fleet
