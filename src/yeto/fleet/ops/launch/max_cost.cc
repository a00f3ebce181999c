// SPDX-License-Identifier: Apache-2.0
// The total cost limit of a run that is launched or resumed.
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/ops/launch/launch_steps.h"
#include "yeto/fleet/shape/cost_limit.h"

namespace yeto::fleet::ops {
namespace {

// A run that is resumed on its previous machines has not been planned yet.
void estimate_resumed_run(Launch& launch) {
  FlagValues flags = launch.record.flags;
  set_by_rule(flags, "resume-run", launch.record.name);
  set_by_rule(flags, "skip-capacity-check", "true");
  const ChosenFleet planned = choose_fleet(flags);
  if (planned.offers.size() == launch.record.islands.size()) {
    launch.estimate = planned.estimate;
  }
}

double least_useful_limit(const Launch& launch, double spent_usd) {
  double start_s = 0;
  if (launch.estimate && costs_money(launch.record)) {
    for (const Island& island : launch.estimate->plan.islands) {
      start_s = std::max(start_s, island.start_s());
    }
  }
  return least_to_train_usd(spent_usd, stop_costs(rent_config(launch.record)), start_s);
}

Checked check_limit_allows_training(const Launch& launch, double spent_usd) {
  const std::optional<double> limit = rent_config(launch.record).usd_max;
  const double least = least_useful_limit(launch, spent_usd);
  if (!limit || *limit > least) {
    return Unit{};
  }
  return fail(flag_error(
      ErrorCode::kRange, "--max-cost",
      strf("--max-cost {:g} would stop the run before it trains", *limit),
      strf("{}starting the machines, saving the result and ending the run cost about {:.2f} $",
           spent_usd > 0 ? strf("the run has already cost {:.2f} $, and ", spent_usd) : "",
           least - spent_usd),
      {strf("set --max-cost above {:.2f}", least)}));
}

}  // namespace

Checked settle_cost_limit(Launch& launch, double spent_usd) {
  RunRecord& record = launch.record;
  if (launch.kind == Launch::Kind::kResume && costs_money(record)) {
    if (!launch.estimate) {
      estimate_resumed_run(launch);
    }
    size_estimate(launch, spent_usd);
  }
  const std::optional<CostLimit> limit =
      launch.estimate ? default_cost_limit(*launch.estimate) : std::nullopt;
  for (auto& [seat, offers] : record.offers) {
    for (std::size_t i = 0; i < offers.size(); ++i) {
      offers[i].extra_limit_usd =
          limit ? limit->extra_usd.at(static_cast<std::size_t>(seat)).at(i) : 0;
    }
  }
  if (limit) {
    set_by_rule(record.flags, "max-cost", strf("{:.2f}", limit->usd));
    return Unit{};
  }
  if (costs_money(record) && !record.flags.has("max-cost")) {
    return fail(flag_error(ErrorCode::kUsage, "--max-cost", "this run needs a cost limit",
                           "it rents machines, and its cost cannot be estimated",
                           {"add --max-cost USD, or --max-cost none"}));
  }
  return check_limit_allows_training(launch, spent_usd);
}

}  // namespace yeto::fleet::ops
