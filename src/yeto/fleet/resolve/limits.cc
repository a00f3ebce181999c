// SPDX-License-Identifier: Apache-2.0
// What ends a run: its length and --max-cost. fleet/shape/cost_limit.cc computes the default
// amount.
#include "yeto/config/conditions.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/resolve/rules.h"
#include "yeto/fleet/shape/cost_limit.h"

namespace yeto::fleet {
namespace {

double least_useful_limit(const Draft& run, double spent_usd) {
  double start_s = 0;
  if (run.estimate && costs_money(run.record)) {
    for (const Island& island : run.estimate->plan.islands) {
      start_s = std::max(start_s, island.start_s());
    }
    start_s += run.estimate->plan.figures.transfers.first_s;
  }
  return least_to_train_usd(spent_usd, stop_costs(rent_config(run.record)), start_s);
}

Checked check_limit_allows_training(const Draft& run, double spent_usd) {
  const std::optional<double> limit = rent_config(run.record).usd_max;
  const double least = least_useful_limit(run, spent_usd);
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

// The estimate with what the learner's check has counted, and the offers that are left.
std::shared_ptr<ShapeAnswer> sized_estimate(const Draft& run, double spent_usd) {
  ShapeAnswer sized = *run.estimate;
  sized.spent_usd = spent_usd;
  if (run.facts.check) {
    sized.data = data_size_of(*run.facts.check, run.flags());
  }
  for (const auto& [seat, offers] : run.record.offers) {
    sized.chosen.offers.at(static_cast<std::size_t>(seat)) = offers;
  }
  return std::make_shared<ShapeAnswer>(std::move(sized));
}

}  // namespace

bool counts_epochs(FlagValues flags) {
  return flags.has("epochs") || config::apply_limit_rule(flags);
}

void choose_length_of_run(Draft& run) {
  if (config::apply_limit_rule(run.flags())) {
    run.set("epochs", "auto");  // The learner's check knows the data.
  }
}

Checked choose_cost_limit(Draft& run) {
  RunRecord& record = run.record;
  const std::optional<StoredRun>& stored = run.facts.stored;
  const double spent_usd = stored ? stored->spent_usd : 0;
  if (stored && !run.fleet_changed && run.facts.fleet.offers.size() == record.islands.size()) {
    run.estimate = run.facts.fleet.estimate;
  }
  const std::shared_ptr<ShapeAnswer> estimate =
      run.estimate ? sized_estimate(run, spent_usd) : nullptr;
  run.estimate = estimate;
  const std::optional<CostLimit> limit =
      run.estimate ? default_cost_limit(*run.estimate) : std::nullopt;
  for (auto& [seat, offers] : record.offers) {
    for (std::size_t i = 0; i < offers.size(); ++i) {
      offers[i].extra_limit_usd =
          limit ? limit->extra_usd.at(static_cast<std::size_t>(seat)).at(i) : 0;
    }
  }
  if (limit) {
    run.set("max-cost", strf("{:.2f}", limit->usd));
  }
  if (const RentConfig rent = rent_config(record); estimate && rent.usd_max) {
    estimate->stop_at_usd = stop_at_usd(*rent.usd_max, stop_costs(rent));
  }
  if (limit || (stored && stored->only_delivers)) {
    return Unit{};
  }
  if (costs_money(record) && !record.flags.has("max-cost")) {
    return fail(flag_error(ErrorCode::kUsage, "--max-cost", "this run needs a cost limit",
                           "it rents machines, and its cost cannot be estimated",
                           {"add --max-cost USD, or --max-cost none"}));
  }
  return check_limit_allows_training(run, spent_usd);
}

}  // namespace yeto::fleet
