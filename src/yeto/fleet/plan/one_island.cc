// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/one_island.h"

#include <algorithm>
#include <utility>

#include "yeto/fleet/plan/checkpoint_interval.h"
#include "yeto/fleet/plan/head.h"

namespace yeto::fleet {
namespace {

constexpr double kLargestHeadGb = 1024;  // Of the usual instance families.

// The head's network and the interval depend on each other, so they are chosen in turn.
Purchase with_interval_by_cost(PlanRequest request, const TrafficFreedom& freedom,
                               const JobSize& size, const Plan& fleet) {
  if (!freedom.state_interval) {
    return with_best_head(request, freedom, fleet);
  }
  const Purchase first = with_cheapest_interval(with_best_head(request, freedom, fleet), size);
  request.job.copies.checkpoint_every_s = first.request.job.copies.checkpoint_every_s;
  return with_cheapest_interval(with_best_head(request, freedom, fleet), size);
}

}  // namespace

double state_copy_s(const Job& job, const Island& island) {
  const Card* const card = catalogue().card(island.slot.gpu);
  // A GPU copies straight to pinned memory, and another thread does the rest.
  const bool is_pinned = card != nullptr && card->device == "cuda";
  return job.exchange.bytes_both() /
         (is_pinned ? job.priors.pcie_bytes_s : job.priors.state_copy_bytes_s);
}

Together train_alone(const Job& job, const Island& island) {
  const Pace& pace = island.pace;
  Together out;
  out.upload_s = job.exchange.to_bucket  // In parallel parts, which fill the link.
                     ? 8 * job.checkpoint_bytes() / (job.priors.link_used * pace.link.up_bit_s)
                     : push_s(pace.link, 1, job.exchange, job.priors);
  const double pause_s = state_copy_s(job, island);
  out.interval_s = pause_s + std::max(pace.step_s, out.upload_s + job.copies.checkpoint_every_s);
  out.at_risk_s = out.interval_s + out.upload_s;
  // On average, the newest state that has arrived is this old when the machine is lost.
  double lost_s = out.interval_s / 2 + out.upload_s;
  if (const double upload_s = island.snapshot_upload_s; upload_s > 0) {
    const double every_s = std::max({job.copies.snapshot_every_s, upload_s, pace.step_s});
    out.at_risk_s = std::min(out.at_risk_s, every_s + upload_s);
    lost_s = std::min(lost_s, every_s / 2 + upload_s);
  }
  lost_s += out.upload_s;  // The replacement downloads it.
  const double working =
      pace.busy * (1 - pause_s / out.interval_s) / (1 + island.reclaims.rate_h * (lost_s / kHour));
  out.shares = {{out.interval_s / pace.step_s, working, working, kHour / out.interval_s, "steps"}};
  out.full_tokens_per_s = pace.tokens_per_s;
  out.tokens_per_s = working * pace.tokens_per_s;
  out.worth_tokens_per_s = out.tokens_per_s;
  out.busy = pace.busy;
  out.step_tokens = pace.step_tokens;
  return out;
}

Purchase without_exchange(const PlanRequest& asked, const TrafficFreedom& freedom,
                          const JobSize& size, const Plan& fleet) {
  PlanRequest request = freedom.none.value_or(ExchangeSettings{}).applied_to(asked);
  if (!fleet.islands.front().slot.is_rented() && !asked.job.up_bit_s) {
    // An unknown link must not make uploads rare.
    request.job.up_bit_s = asked.job.priors.link_region_bit_s;
  }
  Purchase best = with_interval_by_cost(request, freedom, size, fleet);
  best.request.job.guesses_egress = asked.job.guesses_egress;
  best.request.job.up_bit_s = asked.job.up_bit_s;
  best.plan = replanned(best.request, fleet);
  return best;
}

bool state_fits(const Job& job, const Island& island) {
  const bool is_usual_head = is_rented(job.syncer_cloud) && job.exchange.head.instance_type.empty();
  return island.may_fit_host() && !(is_usual_head && job.syncer_bytes() > kLargestHeadGb * kGb);
}

}  // namespace yeto::fleet
