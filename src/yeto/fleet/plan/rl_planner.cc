// SPDX-License-Identifier: Apache-2.0
// A round's time is not a sum over islands, so machine types, layouts and island counts are
// enumerated. For the best of these the solver picks the offers, within stock and quotas.
#include "yeto/fleet/plan/rl_planner.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <ranges>
#include <set>
#include <tuple>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/fleet/plan/megatron.h"

namespace yeto::fleet {
namespace {

constexpr double kSpeedStep = 1.02;
constexpr double kNativeGainMin = 1.25;       // In training speed, for `auto` to leave Miles.
constexpr std::size_t kAttemptsMax = 300;     // Designs that the solver is asked about.
constexpr std::size_t kOfferNodesMax = 1200;  // The solver's nodes for one design.

// The engines use all of their GPUs, and the planner splits no layer over the network.
bool divides_devices(const Job& job, RlRole role, const Layout& layout, const Slot& slot) {
  const int devices = slot.count - layout.rollout_gpus;
  const int serving = layout.rollout_gpus > 0 ? layout.rollout_gpus : slot.count;
  const bool trains =
      devices > 0 && (!job.rl->free_parallel || divides(layout.tensor_parallel, devices));
  return (role == RlRole::kTrainer || divides(layout.engine_gpus, serving)) &&
         (role == RlRole::kRollout || trains);
}

// The ways to spread the model over a trainer's devices: those of the default backend first, and
// among them those with least communication.
std::vector<Layout> model_splits(const Job& job, RlRole role, Layout base, int devices) {
  if (role == RlRole::kRollout) {
    return {base};
  }
  std::vector<Layout> out =
      job.rl->free_parallel ? megatron_layouts(job.model, base, devices) : std::vector{base};
  base.native = job.rl->free_backend;
  out.push_back(base);
  if (job.freedom.shard) {
    out.emplace_back(base).fsdp = true;
  }
  return out;
}

// Sizes the islands for the layout, as far as they fit.
bool all_fit(const Job& job, RlRole role, const Layout& layout, std::span<Island> islands) {
  return std::ranges::all_of(islands, [&](Island& island) {
    if (!divides_devices(job, role, layout, island.slot)) {
      return false;
    }
    size_for_rl(job, role, layout, island);
    // The learner's --shard auto knows nothing of the engine, so a plan that shards must say so.
    const bool unsaid = island.rl.trains() && island.rl.kind == TrainerKind::kNative &&
                        island.fitted.train.sharded && !layout.fsdp && !job.train.sharded;
    const bool unknown = !island.memory_gb && island.refusal.empty();
    return (island.fitted.fits || unknown) && island.fits_host() && !unsaid;
  });
}

// The first split of the model with which all islands fit. A new run of a mixture of experts gets
// the native backend instead if that fits too, and trains clearly faster than Miles.
std::optional<Layout> choose_split(const Job& job, RlRole role, const Layout& base,
                                   std::span<Island> islands) {
  const Slot& slot = islands.front().slot;
  const std::vector<Layout> splits =
      model_splits(job, role, base, slot.nodes * (slot.count - base.rollout_gpus));
  const auto fits = [&](const Layout& layout) { return all_fit(job, role, layout, islands); };
  const auto slowest_train_s = [&] {
    return std::ranges::max(islands | std::views::transform(&Island::rl), {}, &RlUse::train_s)
        .train_s;
  };
  const auto first = std::ranges::find_if(splits, fits);
  if (first == splits.end()) {
    return std::nullopt;
  }
  if (first->native || job.model.experts == 0 || job.rules.flags().has("resume-run")) {
    return *first;
  }
  const double first_s = slowest_train_s();
  const auto native = std::ranges::find_if(
      splits, [&](const Layout& layout) { return layout.native && fits(layout); });
  return native != splits.end() && kNativeGainMin * slowest_train_s() < first_s ? *native : *first;
}

// One layout for each partition and engine size with which all islands fit.
std::vector<Layout> fitting_layouts(const Job& job, RlRole role, std::span<Island> islands) {
  const RlWork& rl = *job.rl;
  const Slot& slot = islands.front().slot;
  const bool free_partition = role == RlRole::kBoth && rl.layout.rollout_gpus == 0;
  const bool free_engine = role != RlRole::kTrainer && rl.free_engine;
  std::vector<Layout> out;
  for (Layout base = rl.layout; base.rollout_gpus < slot.count; ++base.rollout_gpus) {
    for (int doubled = 0; doubled <= (free_engine ? 3 : 0); ++doubled) {
      base.engine_gpus = rl.layout.engine_gpus << doubled;
      if (const std::optional<Layout> layout = choose_split(job, role, base, islands)) {
        out.push_back(*layout);
      }
    }
    if (!free_partition) {
      break;
    }
  }
  return out;
}

// The first of these in the given placement, unless a later one frees the engines of a tiny batch.
std::optional<Layout> simplest_layout(const Job& job, RlRole role, std::span<Island> islands) {
  std::optional<Layout> out;
  for (const Layout& layout : fitting_layouts(job, role, islands)) {
    if (layout.rollout_gpus == job.rl->layout.rollout_gpus && all_fit(job, role, layout, islands)) {
      if (std::ranges::none_of(islands, [](const Island& one) { return one.rl.engines.cramped; })) {
        return layout;
      }
      out = out.value_or(layout);
    }
  }
  return out;
}

// The offers of one cloud for the same GPUs, the cheapest first.
struct MachineType {
  std::vector<Island> offers;
  std::vector<double> usd_h = {0};  // Of the cheapest 0, 1, 2... islands that are in stock.
};

// A machine type in a role.
struct Part {
  const MachineType* type = nullptr;
  Layout layout;
  Island island;  // Its cheapest offer that fits, which stands for all.
};

struct Design {
  const Part* trainer = nullptr;
  const Part* rollout = nullptr;  // Null unless it is decoupled.
  std::size_t rollouts = 0;       // Of all trainers together.
  double slowness = 0;            // In steps of kSpeedStep.
  double usd_h = 0;

  Layout layout() const {
    Layout out = trainer->layout;
    out.engine_gpus = (rollout == nullptr ? trainer : rollout)->layout.engine_gpus;
    return out;
  }
};

class RlSearch {
 public:
  explicit RlSearch(const PlanRequest& request)
      : request_(request),
        job_(request.job),
        trainers_(static_cast<std::size_t>(std::max(request.islands_min, job_.exchange.quorum))) {
    // Only a trainer without engines may have several nodes, and that needs a store.
    const int nodes_max = job_.rl->store.cloud.empty() ? 1 : request.nodes_max;
    add_machines(1);
    for (int nodes = 2; nodes <= nodes_max; ++nodes) {
      if (job_.rl->actor_nodes > 0 ? nodes == job_.rl->actor_nodes : (nodes & (nodes - 1)) == 0) {
        add_machines(nodes);
      }
    }
    for (auto& [key, type] : types_) {
      add_parts(type);
    }
    for (const Part& part : parts_) {
      add_designs(part);
    }
  }

  // The `top` fastest fleets, or with `cheapest` the cheapest one.
  Plan run(bool cheapest) {
    std::ranges::stable_sort(designs_, {}, [&](const Design& design) {
      return std::pair(cheapest ? 0 : design.slowness, design.usd_h);
    });
    const auto price = [&](const Plan& plan) { return request_.budgeted(plan.figures); };
    std::vector<Plan> found;
    std::size_t attempts = 0;
    for (const Design& design : designs_) {
      // A design may cost more than its estimate, if the cheapest offers have too small a host.
      const bool done = cheapest ? !found.empty() && design.usd_h >= price(found.front())
                                 : std::ssize(found) == request_.top;
      if (done || ++attempts > kAttemptsMax) {
        break;
      }
      if (Plan plan = rent(design); !plan.islands.empty()) {
        const bool leads = cheapest && !found.empty() && price(plan) < price(found.front());
        found.insert(leads ? found.begin() : found.end(), std::move(plan));
      }
    }
    Plan out = found.empty() ? Plan{} : found.front();
    out.next_best.assign(found.begin() + (found.empty() ? 0 : 1), found.end());
    out.offers = sifted_.offers;
    out.rejected = sifted_.rejected;
    std::ranges::sort(out.rejected, std::less{});
    out.proved = !found.empty() || attempts <= kAttemptsMax;
    return out;
  }

  std::vector<Plan> frontier() {
    std::ranges::stable_sort(designs_, {},
                             [](const Design& one) { return std::pair(one.usd_h, one.slowness); });
    std::vector<Plan> out;
    double of_all = HUGE_VAL;  // The least slowness so far.
    double of_singles = HUGE_VAL;
    std::size_t attempts = 0;
    for (const Design& design : designs_) {
      double& to_beat = design.rollouts == 0 ? of_singles : of_all;
      if (design.slowness >= to_beat || ++attempts > kAttemptsMax) {
        continue;
      }
      if (Plan plan = rent(design); !plan.islands.empty()) {
        out.push_back(std::move(plan));
        to_beat = design.slowness;
        of_all = std::min(of_all, of_singles);
      }
    }
    return out;
  }

 private:
  static auto key_of(const Slot& slot) {
    return std::tuple(slot.cloud, slot.gpu, slot.count, slot.nodes);
  }

  void add_machines(int nodes) {
    PlanRequest any = request_;
    any.nodes_min = any.nodes_max = nodes;
    Plan sifted = candidates_for(any);
    for (Island& island : sifted.candidates) {
      if (island.slot.nodes == nodes) {
        types_[key_of(island.slot)].offers.push_back(std::move(island));
      }
    }
    if (nodes == 1) {
      sifted_ = std::move(sifted);
    }
  }

  void add_parts(MachineType& type) {
    const Problem stock = stock_problem(request_, type.offers);
    for (std::size_t i = 0; i < type.offers.size(); ++i) {
      for (int copy = 0; copy < stock.items[i].copies_max; ++copy) {
        type.usd_h.push_back(type.usd_h.back() + type.offers[i].usd_h.value_or(0));
      }
    }
    // Offers of one type differ only in their hosts, so the largest decides what can fit.
    Island largest = *std::ranges::max_element(
        type.offers, {}, [](const Island& one) { return one.host_gb.value_or(1e9); });
    const bool one_node = largest.slot.nodes == 1;
    const bool apart = !job_.rl->store.cloud.empty() && job_.rl->layout.rollout_gpus == 0;
    const std::size_t before = parts_.size();
    for (const RlRole role : {RlRole::kBoth, RlRole::kTrainer, RlRole::kRollout}) {
      if ((role != RlRole::kBoth && !apart) || (role != RlRole::kTrainer && !one_node)) {
        continue;
      }
      for (const Layout& layout : fitting_layouts(job_, role, {&largest, 1})) {
        for (Island island : type.offers) {
          if (all_fit(job_, role, layout, {&island, 1})) {
            parts_.push_back({&type, layout, std::move(island)});
            break;
          }
        }
      }
    }
    const std::optional<FlagError>& refusal = job_.rules.check(largest.slot).refusal;
    for (std::size_t i = 0; one_node && parts_.size() == before && i < type.offers.size(); ++i) {
      sifted_.rejected.push_back({type.offers[i].slot.text(), refusal ? "backend" : "memory",
                                  refusal ? refusal->what : "the model does not fit", ""});
    }
  }

  void add_designs(const Part& trainer) {
    const RlWork& rl = *job_.rl;
    const Slot& slot = trainer.island.slot;
    const auto meets = [](int wanted, int value) { return wanted == 0 || wanted == value; };
    const int taken = trainer.layout.rollout_gpus;
    if (!trainer.island.rl.trains() || !meets(rl.actor_gpus, slot.count - taken) ||
        !meets(rl.actor_nodes, slot.nodes)) {
      return;
    }
    if (trainer.island.rl.role == RlRole::kBoth) {
      if (meets(rl.rollout_gpus, taken > 0 ? taken : slot.count)) {
        double before = 0;
        add_design({&trainer}, before);
      }
      return;
    }
    for (const Part& rollout : parts_) {
      double before = 0;
      for (int each = 1; !rollout.island.rl.trains() && each < request_.islands_max; ++each) {
        if (meets(rl.rollout_gpus, each * rollout.island.slot.count) &&
            !add_design({&trainer, &rollout, static_cast<std::size_t>(each) * trainers_}, before)) {
          break;
        }
      }
    }
  }

  // False if more rollout islands cannot help either. `rounds_h` is the speed with one fewer per
  // trainer, and becomes that of this design.
  bool add_design(Design design, double& rounds_h) {
    const MachineType& own = *design.trainer->type;
    const MachineType& other = design.rollout == nullptr ? own : *design.rollout->type;
    const std::size_t count = trainers_ + design.rollouts;
    const std::size_t of_own = &own == &other ? count : trainers_;
    if (of_own >= own.usd_h.size() || count - of_own >= other.usd_h.size() ||
        count > static_cast<std::size_t>(request_.islands_max)) {
      return false;
    }
    design.usd_h = request_.budgeted(own.usd_h[of_own] + other.usd_h[count - of_own]);
    if (design.usd_h > request_.usd_h_max.value_or(design.usd_h)) {
      return false;
    }
    std::vector<const Island*> islands(trainers_, &design.trainer->island);
    islands.resize(count, &(design.rollout == nullptr ? design.trainer : design.rollout)->island);
    const RlFigures figures = rl_figures(job_, design.layout(), islands);
    design.usd_h += figures.traffic_usd_h();
    const double gain = figures.rounds_h - std::exchange(rounds_h, figures.rounds_h);
    if (gain > share_min(count / trainers_) * figures.rounds_h &&
        design.usd_h <= request_.usd_h_max.value_or(design.usd_h)) {
      design.slowness = -std::floor(std::log(figures.rounds_h) / std::log(kSpeedStep));
      designs_.push_back(design);
    }
    return figures.generate_s > figures.train_s / 10;
  }

  // The cheapest offers for a design, with their traffic. No islands if there are none.
  Plan rent(const Design& design) const {
    const Layout layout = design.layout();
    std::vector<Island> offers;
    for (const Part* part : {design.trainer, design.rollout}) {
      for (Island island : part == nullptr ? std::vector<Island>() : part->type->offers) {
        if (all_fit(job_, part->island.rl.role, layout, {&island, 1})) {
          offers.push_back(std::move(island));
        }
      }
    }
    Problem problem = stock_problem(request_, offers);
    std::map<std::string, std::size_t> stocks;  // An offer may be there in both roles.
    const std::size_t roles = problem.buckets.size();
    problem.buckets.push_back(static_cast<double>(trainers_));
    problem.buckets.push_back(static_cast<double>(design.rollouts));
    for (std::size_t i = 0; i < offers.size(); ++i) {
      Item& item = problem.items[i];
      const auto [stock, is_new] = stocks.emplace(item.name, problem.buckets.size());
      problem.buckets.resize(problem.buckets.size() + (is_new ? 1 : 0), item.copies_max);
      item.uses.push_back({stock->second, 1});
      item.uses.push_back({roles + (offers[i].rl.trains() ? 0 : 1), 1});
      item.times = {};
    }
    const auto plan_with = [&](const Choice& chosen) {
      std::vector<Island> islands;
      for (const std::size_t index : chosen) {
        islands.push_back(offers[index]);
      }
      return rl_plan_of(request_, layout, std::move(islands));
    };
    problem.goal = Goal::kCheapest;
    problem.count_max = static_cast<int>(trainers_ + design.rollouts);
    problem.nodes_max = kOfferNodesMax;
    problem.usd_h_fixed = request_.head_usd_h;
    problem.may_grow = [&](const Choice&, int count) { return count == problem.count_max; };
    problem.promise = [](std::size_t, const Case&) { return Promise{.speed = 1}; };
    problem.outcome = [&](const Choice& chosen) {
      const Figures figures = plan_with(chosen).figures;
      const double usd_h = request_.budgeted(figures);
      return FleetOutcome{.allowed = usd_h <= request_.usd_h_max.value_or(usd_h) &&
                                     figures.quorum_live >= 1 - request_.risk,
                          .usd_h = usd_h};
    };
    const Solution solution = solve(problem);
    return solution.chosen.empty() ? Plan{} : plan_with(solution.chosen);
  }

  const PlanRequest& request_;
  const Job& job_;
  const std::size_t trainers_;
  Plan sifted_;
  std::map<std::tuple<std::string, std::string, int, int>, MachineType> types_;
  std::vector<Part> parts_;
  std::vector<Design> designs_;
};

}  // namespace

Plan rl_plan_of(const PlanRequest& request, const Layout& layout, std::vector<Island> islands) {
  const RlFigures rl = rl_figures(request.job, layout, pointers_to(islands));
  const Figures trainers =
      plan_of(request, {islands.begin(), islands.begin() + rl.trainers}).figures;
  Plan out = plan_of(request, std::move(islands));
  out.figures.quorum = trainers.quorum;
  out.figures.quorum_live = trainers.quorum_live;
  out.figures.copies_usd_h = rl.checkpoint_usd_h;
  out.figures.egress_usd_h =
      rl.rounds_h > 0 ? std::optional(rl.releases_usd_h + rl.samples_usd_h + rl.sync_usd_h)
                      : std::nullopt;
  out.figures.egress_known = rl.prices_known;
  out.figures.rl = rl;
  // Where the speed is unknown, every backup counts as having something new.
  const double merge_every_s =
      rl.sync_bytes_h > 0
          ? kHour * rl.trainers * request.job.exchange.bytes_both() / rl.sync_bytes_h
          : 1;
  out.figures.backups =
      backup_figures(request.job, pointers_to(out.islands),
                     {out.figures.usd_h.value_or(0) + request.head_usd_h,
                      rl.trainers > 1 ? merge_every_s : 0, rl.trainers, rl.cuts_h});
  out.figures.ending = ending_of(request.job, pointers_to(out.islands), out.figures);
  if (const std::optional<double> rounds = request.job.rl->rounds; rounds && rl.rounds_h > 0) {
    const double start_s = std::ranges::max_element(out.islands, {}, &Island::start_s)->start_s();
    const double training_h = *rounds / rl.rounds_h;
    out.figures.hours = start_s / kHour + training_h;
    if (out.figures.usd_h) {
      const double usd = *out.figures.hours * request.budgeted(*out.figures.usd_h) +
                         training_h * out.figures.traffic_usd_h() + out.figures.backups.first_usd;
      out.figures.usd = usd + delivery_usd(request, out.figures, usd);
    }
  }
  return out;
}

std::optional<RlFigures> best_layout(const PlanRequest& request, std::vector<Island> islands) {
  const Job& job = request.job;
  const auto end = islands.end() - (islands.back().rl.teaches() ? 1 : 0);
  const auto first_rollout = std::ranges::find(islands.begin(), end, RlRole::kRollout,
                                               [](const Island& one) { return one.rl.role; });
  const std::span<Island> trainers(islands.begin(), first_rollout);
  const std::span<Island> rollouts(first_rollout, end);
  const RlRole role = trainers.front().rl.role;
  std::optional<RlFigures> out;
  for (Layout layout : fitting_layouts(job, role, trainers)) {
    for (const Layout& engines : rollouts.empty()
                                     ? std::vector{layout}
                                     : fitting_layouts(job, RlRole::kRollout, rollouts)) {
      layout.engine_gpus = engines.engine_gpus;
      all_fit(job, role, layout, trainers);
      all_fit(job, RlRole::kRollout, layout, rollouts);
      const RlFigures figures = rl_figures(job, layout, pointers_to(islands));
      out = !out || figures.rounds_h > kSpeedStep * out->rounds_h ? figures : out;
    }
  }
  return out;
}

Layout automatic_layout(const Job& job, std::span<Island> trainers, std::span<Island> rollouts) {
  Layout out = simplest_layout(job, job.rl->role, trainers).value_or(job.rl->layout);
  if (!rollouts.empty()) {
    out.engine_gpus = simplest_layout(job, RlRole::kRollout, rollouts).value_or(out).engine_gpus;
  }
  return out;
}

std::vector<Plan> rl_frontier(const PlanRequest& request) { return RlSearch(request).frontier(); }

std::vector<Island> rl_candidates(const PlanRequest& request, const Plan& plan) {
  std::vector<Island> out;
  std::set<RlRole> roles;
  for (const Island& island : plan.islands) {
    if (!plan.figures.rl || !roles.insert(island.rl.role).second) {
      continue;
    }
    PlanRequest alike = request;
    alike.nodes_min = alike.nodes_max = island.slot.nodes;
    for (Island& other : candidates_for(alike).candidates) {
      if (other.slot.nodes == island.slot.nodes && other.slot.count == island.slot.count &&
          all_fit(request.job, island.rl.role, plan.figures.rl->layout, {&other, 1}) &&
          other.rl.backend == island.rl.backend && other.rl.kind == island.rl.kind) {
        out.push_back(std::move(other));
      }
    }
  }
  return out;
}

Plan plan_rl_fleet(const PlanRequest& request) {
  Plan out = RlSearch(request).run(false);
  out.candidates = rl_candidates(request, out);
  for (Island& island : out.islands) {
    island.usd_h_on_demand = on_demand_usd_h(request.job, island.slot);
  }
  if (out.islands.empty()) {
    PlanRequest richer = request;
    richer.usd_h_max.reset();
    if (const Plan plan = RlSearch(richer).run(true); !plan.islands.empty()) {
      out.ways_out.push_back(strf("--budget {:.2f}", request.budgeted(plan.figures) + 0.005));
    }
  }
  return out;
}

}  // namespace yeto::fleet
