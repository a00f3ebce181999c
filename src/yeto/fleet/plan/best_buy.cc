// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/best_buy.h"

#include <algorithm>
#include <cmath>
#include <set>
#include <tuple>
#include <utility>

#include "yeto/fleet/plan/gradients.h"
#include "yeto/fleet/plan/rl_planner.h"

namespace yeto::fleet {
namespace {

int total_gpus(const Plan& plan) {
  int gpus = 0;
  for (const Island& island : plan.islands) {
    gpus += island.slot.nodes * island.slot.count;
  }
  return gpus;
}

constexpr double kGainMin = 1.02;
constexpr double kBudgetStep = 0.85;  // From one fleet's price to the budget of the next.

// A purchase with what it is compared by.
struct Rated {
  Purchase purchase;
  double hours = 0;  // Without a known length: for one token or round, without the start-up.
  double usd = 0;
  bool has_length = false;
  bool is_last_resort = false;  // A limit would end it early, or its cuts upload too slowly.
  int surplus_gpus = 0;
};

Rated rated(Purchase purchase, const JobSize& size) {
  Rated out{std::move(purchase)};
  const PlanRequest& request = out.purchase.request;
  const Plan& plan = out.purchase.plan;
  const Figures& figures = plan.figures;
  const Together together = figures.together.value_or(Together{});
  const double usd_h = total_usd_h(request, figures);
  if (const std::optional<JobTotal> total = job_total(request, plan, size)) {
    const double more = figures.rl ? 0 : together.tokens_per_s / together.worth_tokens_per_s - 1;
    const double more_h = more * (total->hours - total->start_hours);
    out.hours = total->hours + more_h;
    out.usd = total->usd.value_or(0) + more_h * usd_h;
    out.has_length = true;
    out.is_last_resort = total->hours > request.hours_max.value_or(HUGE_VAL) ||
                         total->usd > request.usd_max.value_or(HUGE_VAL);
  } else {
    out.hours = 1 / (figures.rl ? figures.rl->rounds_h : together.worth_tokens_per_s * kHour);
    out.usd = out.hours * usd_h;
  }
  if (const auto& rl = figures.rl; rl && rl->cuts_h > 0 && request.job.rl) {
    const double wanted_h = std::max(request.job.copies.snapshot_every_s / kHour,
                                     request.job.rl->cut_every_rounds.value_or(1) / rl->rounds_h);
    out.is_last_resort |= rl->trainers / rl->cuts_h > 2 * wanted_h;
  }
  const int gpus = total_gpus(plan);
  out.surplus_gpus = std::max(0, gpus - size.gpus_max.value_or(gpus));
  return out;
}

double nearly_as_quick_h(const Rated& one) {
  return one.hours + std::max(kSlowerShareMax * one.hours, one.has_length ? kSlowerHoursMax : 0);
}

// The best first. There is at least one.
void rank_purchases(std::vector<Rated>& all) {
  const double hours_max = nearly_as_quick_h(*std::ranges::min_element(all, {}, [](const Rated& a) {
    return std::tuple(a.is_last_resort, a.surplus_gpus, a.hours);
  }));
  std::ranges::stable_sort(all, {}, [&](const Rated& a) {
    return std::tuple(a.is_last_resort, a.surplus_gpus, std::max(a.hours, hours_max), a.usd);
  });
}

bool is_single_machine(const Plan& plan) {
  return plan.islands.size() == 1 && plan.islands.front().slot.nodes == 1;
}

bool has_same_machines(const Plan& a, const Plan& b) {
  return std::ranges::equal(a.islands, b.islands, {}, &Island::slot, &Island::slot);
}

// The purchases that keep the limits of a request, each with its own traffic settings.
struct Shortlist {
  const PlanRequest& asked;
  const TrafficFreedom& freedom;
  const JobSize& size;
  std::vector<Rated> all = {};

  void add(const Plan& fleet) {
    Purchase one = best_exchange(asked, freedom, size, fleet).chosen;
    PlanRequest limits = one.request;
    if (asked.job.rl) {  // In RL these only stop the run.
      limits.hours_max = limits.usd_max = std::nullopt;
    }
    const auto is_same = [&](const Rated& other) {
      return !asked.job.rl && has_same_machines(other.purchase.plan, one.plan);
    };
    if (is_acceptable(limits, one.plan) && std::ranges::none_of(all, is_same)) {
      all.push_back(rated(std::move(one), size));
    }
  }

  // Plans the only purchase again with gradients allowed, and adds fleets that may suit them.
  void add_gradient_fleets(bool is_required) {
    const Rated searched = all.front();
    all.clear();
    add(searched.purchase.plan);
    if (!is_required && (all.empty() || !all.front().purchase.request.job.exchange.gradients)) {
      all = {searched};
    }
    if (is_required || asked.goal == Goal::kMostWorth) {
      std::ranges::for_each(gradient_fleets(asked), [&](const Plan& fleet) { add(fleet); });
    }
  }

  // Of each cloud's equal machines the cheapest, as spot and on demand.
  void add_single_islands() {
    std::set<std::tuple<std::string, std::string, int, int, bool>> seen;
    for (const Island& one : candidates_for(asked).candidates) {
      const Slot& slot = one.slot;
      if (seen.emplace(slot.cloud, slot.gpu, slot.count, slot.nodes, one.offer->spot).second) {
        add(plan_of(asked, {one}));
      }
    }
  }

  // The best fleets of ever smaller budgets, until they are too slow.
  void add_smaller_fleets(const Rated& largest) {
    PlanRequest poorer = largest.purchase.request;
    poorer.top = 1;
    poorer.islands_min = std::max(2, poorer.islands_min);
    for (Plan plan = largest.purchase.plan; plan.islands.size() > 1;) {
      poorer.usd_h_max = kBudgetStep * poorer.budgeted(plan.figures);
      plan = best_fleet(poorer);
      if (plan.islands.empty() ||
          (!largest.is_last_resort && largest.surplus_gpus == 0 &&
           rated({poorer, plan}, size).hours > nearly_as_quick_h(largest))) {
        return;
      }
      add(plan);
    }
  }
};

// The lower, the better it meets the goal of its request.
double goal_cost(const Rated& one) {
  const auto& [request, plan] = one.purchase;
  switch (request.goal) {
    case Goal::kFastest:
      return -plan.figures.tflops.value_or(0);
    case Goal::kCheapest:
      return request.budgeted(plan.figures);
    case Goal::kLeastCost:
      return plan.figures.usd.value_or(0);
    case Goal::kSoonest:
      return plan.figures.hours.value_or(0);
    case Goal::kMostWorth:
      break;
  }
  return -plan.figures.together.value_or(Together{}).worth_tokens_per_s;
}

// Gives a purchase of the shortlist what a search tells besides islands and figures.
void add_search_findings(const Plan& searched, Purchase& out) {
  Plan& plan = out.plan;
  plan.offers = searched.offers;
  plan.rejected = searched.rejected;
  std::erase_if(plan.rejected, [](const Rejection& one) { return one.code == "small"; });
  plan.candidates =
      plan.figures.rl ? rl_candidates(out.request, plan) : candidates_for(out.request).candidates;
  for (Island& island : plan.islands) {
    island.usd_h_on_demand = on_demand_usd_h(out.request.job, island.slot);
  }
}

}  // namespace

std::optional<JobTotal> job_total(const PlanRequest& request, const Plan& plan,
                                  const JobSize& size) {
  const Figures& figures = plan.figures;
  JobTotal out;
  double training_h = HUGE_VAL;
  const auto add = [&](std::optional<double> count, double per_h, std::string_view unit) {
    if (count && per_h > 0 && *count / per_h < training_h) {
      training_h = *count / per_h;
      out.count = *count;
      out.unit = unit;
    }
  };
  if (figures.rl) {
    add(size.rounds, figures.rl->rounds_h, "rounds");
  } else if (const std::optional<Together>& together = figures.together) {
    add(size.tokens, together->tokens_per_s * kHour, "tokens");
    add(size.rounds, request.job.exchange.fragments * kHour / together->interval_s, "rounds");
    double steps_h = HUGE_VAL;
    for (const Island& island : plan.islands) {
      steps_h = std::min(steps_h, island.live * kHour / island.pace.step_s);
    }
    add(size.steps, request.job.exchange.gradients ? kHour / together->interval_s : steps_h,
        "steps per island");
  }
  if (out.unit.empty()) {
    return std::nullopt;
  }
  out.start_hours = std::ranges::max_element(plan.islands, {}, &Island::start_s)->start_s() / kHour;
  int encoders = total_gpus(plan);
  for (const Island& island : plan.islands) {
    encoders = size.shares_encodings ? encoders : std::min(encoders, island.slot.count);
  }
  out.start_hours += size.encoding_s / std::max(1, encoders) / kHour;
  out.hours = out.start_hours + training_h;
  if (figures.usd_h) {
    out.usd =
        out.hours * (*figures.usd_h + request.head_usd_h) + training_h * figures.traffic_usd_h();
  }
  return out;
}

Purchases best_exchange(const PlanRequest& asked, const TrafficFreedom& freedom,
                        const JobSize& size, const Plan& fleet) {
  if (freedom.gradients && freedom.gradients->is_required) {
    return {with_gradients(asked, freedom, fleet), {}, {}};
  }
  Purchases out{{asked, {}}, {}, {}};
  out.chosen.plan = tune_traffic(out.chosen.request, freedom, fleet);
  if (freedom.gradients && fleet.islands.size() > 1) {
    Purchase& other = out.other_exchange.emplace(with_gradients(asked, freedom, fleet));
    if (prefers_gradients(other, out.chosen, size)) {
      std::swap(other, out.chosen);
    }
  }
  return out;
}

Purchases best_buy(const PlanRequest& asked, const TrafficFreedom& freedom, const JobSize& size,
                   bool economize) {
  Purchases out{{asked, {}}, {}, {}};
  out.chosen.plan = plan_with_traffic(out.chosen.request, freedom);
  if (out.chosen.plan.islands.empty()) {
    return out;
  }
  Rated found = rated(out.chosen, size);
  Shortlist list{asked, freedom, size, {found}};
  const Rated searched = found;
  const bool needs_gradients = freedom.gradients && freedom.gradients->is_required;
  if (freedom.gradients) {
    list.add_gradient_fleets(needs_gradients);
  }
  if (asked.job.rl) {
    std::ranges::for_each(rl_frontier(out.chosen.request), [&](const Plan& a) { list.add(a); });
  } else {
    list.add_single_islands();
  }
  std::vector<Rated>& all = list.all;
  if (all.empty()) {
    out.chosen.plan = {};
    add_search_findings(searched.purchase.plan, out.chosen);
    out.chosen.plan.ways_out = {"--exchange weights"};
    return out;
  }
  if (all.front().purchase.request.job.exchange.gradients) {
    out.chosen = (needs_gradients ? std::ranges::min(all, {}, goal_cost) : all.front()).purchase;
    add_search_findings(searched.purchase.plan, out.chosen);
    found = rated(out.chosen, size);
  }
  // The search chooses fleet and traffic settings in turn, and may miss a machine that needs its
  // own.
  const auto worth = [](const Rated& one) {
    return one.purchase.plan.figures.together.value_or(Together{}).worth_tokens_per_s;
  };
  if (const Rated& best = *std::ranges::max_element(all, {}, worth);
      asked.goal == Goal::kMostWorth && worth(best) > kGainMin * worth(found)) {
    out.chosen = best.purchase;
    add_search_findings(found.purchase.plan, out.chosen);
    if (asked.top > 1) {
      std::vector<Plan>& next = out.chosen.plan.next_best = found.purchase.plan.next_best;
      next.insert(next.begin(), found.purchase.plan);
      next.resize(std::min(next.size(), static_cast<std::size_t>(asked.top) - 1));
    }
    found = rated(out.chosen, size);
  }
  if (economize && (found.has_length || found.surplus_gpus > 0)) {
    if (!asked.job.rl) {
      list.add_smaller_fleets(found.purchase.request.job.exchange.gradients ? searched : found);
    }
    rank_purchases(all);
    out.chosen = all.front().purchase;
    add_search_findings(found.purchase.plan, out.chosen);
    out.chosen.plan.next_best.clear();
    for (std::size_t i = 1; i < all.size() && std::cmp_less(i, asked.top); ++i) {
      out.chosen.plan.next_best.push_back(all[i].purchase.plan);
    }
    if (found.hours < all.front().hours &&
        !has_same_machines(found.purchase.plan, out.chosen.plan)) {
      out.quickest = found.purchase;
    }
  }
  if (freedom.gradients && !needs_gradients) {
    const Purchases both = best_exchange(asked, freedom, size, out.chosen.plan);
    const bool is_same =
        both.chosen.request.job.exchange.gradients == out.chosen.request.job.exchange.gradients;
    out.other_exchange = is_same ? both.other_exchange : both.chosen;
  }
  std::erase_if(all, [](const Rated& one) { return !is_single_machine(one.purchase.plan); });
  if (is_single_machine(out.chosen.plan)) {
    out.single = out.chosen;
  } else if (!all.empty()) {
    rank_purchases(all);
    out.single = all.front().purchase;
  }
  return out;
}

}  // namespace yeto::fleet
