// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/version_costs.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "yeto/base/words.h"
#include "yeto/config/evaluation_interval.h"
#include "yeto/config/versions.h"

namespace yeto::fleet {
namespace {

using config::FlagValues;

constexpr double kBestBytesPerS = 1e6;  // The mean at which VersionSender offers new best versions.

// Both intervals are in steps, and 0 if there is none.
double save_interval(const FlagValues& flags, const JobSize& size, const TrainingLength& length) {
  if (const double steps = flags.number("save-steps"); steps > 0) {
    return steps < 1 ? steps * length.steps : steps;
  }
  const double epoch_share = length.tokens > 0 ? size.epoch_tokens / length.tokens : 0;
  return flags.number("save-epochs") * epoch_share * length.steps;
}

double evaluation_interval(const FlagValues& flags, double heldout_share, double saved_every,
                           const TrainingLength& length) {
  if (const double steps = flags.number("eval-steps"); steps > 0) {
    return steps < 1 ? steps * length.steps : steps;
  }
  if (const std::optional<double> percent = number_of(flags.text("eval-every"))) {
    return *percent / 100 * length.steps;
  }
  return config::automatic_evaluation_steps(length.steps, heldout_share, saved_every);
}

// The last step has the result instead.
double times_due(double interval, const TrainingLength& length) {
  return interval > 0 ? std::floor((length.steps - 1) / std::max(1.0, interval) + 1e-6) : 0;
}

double times_both_due(double one, double other, const TrainingLength& length) {
  const auto whole = [](double steps) { return std::llround(std::clamp(steps, 1.0, 1e9)); };
  return one > 0 && other > 0
             ? std::min(
                   {times_due(one, length), times_due(other, length),
                    times_due(static_cast<double>(std::lcm(whole(one), whole(other))), length)})
             : 0;
}

}  // namespace

VersionCosts version_costs(const Job& job, const Plan& plan, const JobSize& size,
                           const TrainingLength& length) {
  const FlagValues& flags = job.rules.flags();
  const Island& island = plan.islands.front();
  const bool is_gradients = exchanges_gradients(job.exchange.mode);
  const bool has_worker = flags.on("eval-worker");
  const bool decides =
      flags.text("early-stop", "off") != "off" || flags.on("load-best-model-at-end");
  const double saved_every = save_interval(flags, size, length);
  const double saved = times_due(saved_every, length);
  const double bytes = job.result_bytes();
  VersionCosts out;
  double awaited = std::min(saved, static_cast<double>(config::versions_kept(flags)));
  double best = 0;  // Uploads for which training does not wait.
  double awaited_every = saved_every;
  const double kept = awaited;
  if (size.heldout_tokens > 0 && plan.figures.together) {
    const double share = decides || has_worker ? 0 : size.heldout_tokens / length.tokens;
    const double every = evaluation_interval(flags, share, saved_every, length);
    const double during =
        saved + times_due(every, length) - times_both_due(every, saved_every, length);
    out.evaluations = during + 2;
    const double passes = size.heldout_tokens / config::kForwardPassesPerToken;
    const double alone_s = passes / island.pace.tokens_per_s;
    const bool holds_fleet =
        (decides && !has_worker) || (is_gradients && (saved > 0 || flags.has("eval-steps")));
    const double each_s = holds_fleet ? alone_s : passes / plan.figures.together->full_tokens_per_s;
    out.evaluation_s = 2 * alone_s + (has_worker ? saved : during) * each_s;
    // Each evaluation is taken to be the best so far, and the last one too.
    if (every > 0 && flags.integer("keep-best", 1) != 0) {
      const bool is_awaited = decides && !has_worker;
      best = 1 + (is_awaited ? 0 : std::min(during, 1 + length.seconds * kBestBytesPerS / bytes));
      awaited += is_awaited ? during : 0;
      awaited_every = is_awaited ? length.steps / std::max(1.0, awaited) : saved_every;
    }
  }
  if (island.slot.cloud == "local" || island.pace.link.up_bit_s <= 0) {
    return out;
  }
  const double upload_s = 8 * bytes / (job.priors.link_used * island.pace.link.up_bit_s);
  // Otherwise an upload overlaps with the steps up to the next one.
  const double overlap_s = is_gradients ? 0 : awaited_every * length.seconds / length.steps;
  const double kept_best = std::min(best, 1.0);  // It is uploaded after the last step.
  out.uploads = awaited + std::floor(best);
  out.upload_wait_s = awaited * std::max(0.0, upload_s - overlap_s) + kept_best * upload_s;
  out.traffic_usd = out.uploads * bytes / kGb * island.upload_usd_gb;
  // Those that remain go where the checkpoint goes.
  if (const Ending& ending = plan.figures.ending;
      ending.download_bytes > 0 && !job.exchange.to_bucket) {
    out.traffic_usd += (kept + kept_best) * bytes * ending.download_usd / ending.download_bytes;
  }
  return out;
}

}  // namespace yeto::fleet
