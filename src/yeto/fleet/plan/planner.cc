// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/planner.h"

#include <algorithm>
#include <map>
#include <set>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/fleet/catalogue/words.h"

namespace yeto::fleet {
namespace {

constexpr double kHour = 3600;
constexpr double kUsdMin = 1e-6;  // the solver divides by prices

bool holds(const std::vector<std::string>& list, const std::string& word) {
  return std::find(list.begin(), list.end(), word) != list.end();
}

// Chance that at least `quorum` of the islands are there, each by itself.
double chance_of(const std::vector<const Island*>& islands, int quorum) {
  std::vector<double> live(islands.size() + 1, 0);  // by how many there are
  live[0] = 1;
  for (const Island* island : islands) {
    for (std::size_t count = islands.size(); count > 0; --count) {
      live[count] = live[count] * (1 - island->live) + live[count - 1] * island->live;
    }
    live[0] *= 1 - island->live;
  }
  double out = 0;
  for (std::size_t count = static_cast<std::size_t>(quorum); count < live.size(); ++count) {
    out += live[count];
  }
  return std::min(out, 1.0);
}

// Until new machines train.
double start_hours(const Job& job) {
  const Priors& p = job.priors;
  return (p.provision_s + p.setup_s + 2 * job.model.parameters / p.weights_bytes_s) / kHour;
}

bool is_wanted_region(const PlanRequest& request, const Offer& offer) {
  if (request.regions.empty()) {
    return offer.cloud != "aws" || offer.region.starts_with("us-");
  }
  return offer.region.empty() || holds(request.regions, "all") ||
         holds(request.regions, offer.cloud + ":all") ||
         holds(request.regions, offer.cloud + ":" + offer.region);
}

// Why an offer is not looked at; empty if it is.
std::string filtered(const PlanRequest& request, const Offer& offer) {
  const Card& card = *catalogue().card(offer.card);
  const bool half = request.job.dtype == "fp16" || request.job.dtype == "fp32";
  if ((!request.clouds.empty() && !holds(request.clouds, offer.cloud)) ||
      (!request.cards.empty() && !holds(request.cards, offer.card)) ||
      !(offer.spot ? request.spot : request.on_demand)) {
    return "left out by your flags";
  }
  if (request.job.market->closed.contains(offer.cloud)) {
    return "no credentials for the cloud";
  }
  if (!is_wanted_region(request, offer)) {
    return request.regions.empty() ? "outside us-* (--regions aws:all takes them)"
                                   : "left out by your flags";
  }
  if (!card.bf16 && !half) {
    return "no bf16 on the card (--dtype fp16 takes it)";
  }
  if (!card.tflops) {
    return "the card's speed is not known";
  }
  return offer.doubt.empty() || request.job.doubtful ? ""
                                                     : "the price cannot be right (--accept-price)";
}

// The offer on as few machines as the model fits on; nothing if it fits on none.
std::optional<Island> smallest_island(const PlanRequest& request, const Offer& offer, int count) {
  const Cloud& cloud = *catalogue().cloud(offer.cloud);
  const bool joins = cloud.several_nodes &&
                     (cloud.whole_nodes.empty() ||
                      (holds(cloud.whole_nodes, offer.card) &&
                       count == catalogue().card(offer.card)->per_node_max_at(offer.cloud)));
  for (int nodes = 1; nodes <= (joins ? request.nodes_max : 1); ++nodes) {
    Island out =
        make_island(request.job, pinned_to(offer, {.nodes = nodes, .count = count}), &offer);
    if (out.fitted.fits) {
      return out;
    }
  }
  return std::nullopt;
}

bool is_too_low(const PlanRequest& request, std::optional<double> score) {
  return score && request.score_min > 0 && *score <= request.score_min;
}

double vcpus_of(const Island& island) {
  return island.slot.nodes * island.offer->vcpus.value_or(0);
}

// Whether its cloud tells capacities, and was not asked for this one.
bool is_unasked(const Market& market, const Island& island) {
  return !market.capacity.contains({pool_of(*island.offer), island.slot.nodes}) &&
         std::any_of(market.capacity.begin(), market.capacity.end(), [&](const auto& told) {
           return told.first.pool.cloud == island.slot.cloud &&
                  (told.second.score || told.second.vcpus_free);
         });
}

// Why not even one such island can be had; empty if it can.
std::string out_of_reach(const PlanRequest& request, const Island& island) {
  const Capacity& capacity = island.capacity;
  if (request.usd_h_max &&
      *island.usd_h * (1 + request.margin) + request.head_usd_h > *request.usd_h_max) {
    return "above --budget";
  }
  if (capacity.vcpus_free && vcpus_of(island) > *capacity.vcpus_free) {
    return strf("too little is left of the quota {}", capacity.quota);
  }
  if (is_too_low(request, capacity.score)) {
    return "few machines are free (--min-score)";
  }
  if (request.asked_only && is_unasked(*request.job.market, island)) {
    return "its cloud was asked about better ones only (--gpus, --regions)";
  }
  return request.needs_score && !capacity.score ? "no score is known (--strict-capacity-check)"
                                                : "";
}

// Adds the islands that an offer gives; if there is none, why.
std::string add_candidates(const PlanRequest& request, const Offer& offer,
                           std::vector<Island>& out) {
  const bool by_card = catalogue().cloud(offer.cloud)->sells_cards();
  const int most = by_card ? catalogue().card(offer.card)->per_node_max_at(offer.cloud) : 1;
  const std::size_t before = out.size();
  std::string reason = "the model does not fit";
  for (int times = 1; times <= most; times *= 2) {
    if (auto island = smallest_island(request, offer, times * offer.cards)) {
      reason = out_of_reach(request, *island);
      if (reason.empty()) {
        out.push_back(std::move(*island));
      }
    }
  }
  return out.size() > before ? "" : reason;
}

// A plan of candidates and rejections alone.
Plan sift_offers(const PlanRequest& request) {
  Plan out;
  for (const Offer& offer : request.job.market->offers) {
    ++out.offers;
    std::string reason = filtered(request, offer);
    if (reason.empty()) {
      reason = add_candidates(request, offer, out.candidates);
    }
    if (!reason.empty()) {
      out.rejected.push_back({pinned_to(offer, {.count = offer.cards}).text(), std::move(reason)});
    }
  }
  std::sort(out.rejected.begin(), out.rejected.end());
  std::sort(out.candidates.begin(), out.candidates.end(), [](const Island& a, const Island& b) {
    return a.usd_h != b.usd_h ? a.usd_h < b.usd_h : a.slot.text() < b.slot.text();
  });
  return out;
}

// How many such islands may be counted on: by the score of one, and by those of several together.
int copies_max(const PlanRequest& request, const Island& island) {
  const double score = island.capacity.score.value_or(0);
  const int most = std::min(request.islands_max, score >= 9   ? request.islands_max
                                                 : score >= 6 ? 4
                                                              : 1);
  const std::map<Ask, Capacity>& told = request.job.market->capacity;
  int sure = 0;
  for (int copies = 1; copies <= most; ++copies) {
    const auto found = told.find({pool_of(*island.offer), copies * island.slot.nodes});
    if (found == told.end()) {
      continue;
    }
    if (!found->second.score || is_too_low(request, found->second.score)) {
      return std::max(1, request.asked_only ? sure : (sure + copies) / 2);
    }
    sure = copies;
  }
  return request.asked_only && sure > 0 ? sure : most;
}

// Quotas, and the stock that the zones of a pool share.
void add_buckets(const std::vector<Island>& islands, Problem& problem) {
  std::map<std::string, std::size_t> known;
  const auto bucket = [&](const std::string& name, double size) {
    const std::size_t at = known.emplace(name, known.size()).first->second;
    problem.buckets.resize(known.size(), size);
    problem.buckets[at] = std::min(problem.buckets[at], size);
    return at;
  };
  for (std::size_t i = 0; i < islands.size(); ++i) {
    const Capacity& capacity = islands[i].capacity;
    const Offer& offer = *islands[i].offer;
    const std::string place = strf("{} {} {} ", offer.cloud, offer.region, offer.spot);
    Item& item = problem.items[i];
    if (capacity.vcpus_free) {
      item.uses.push_back(
          {bucket(place + capacity.quota, *capacity.vcpus_free), vcpus_of(islands[i])});
    }
    if (capacity.score && !offer.zone.empty()) {
      item.uses.push_back({bucket(place + offer.instance_type, item.copies_max), 1});
    }
  }
}

// Rates, prices and traffic of islands whose speeds are all known.
void add_speed(const PlanRequest& request, const std::vector<const Island*>& islands,
               Figures& out) {
  const Job& job = request.job;
  std::vector<Pace> paces;
  for (const Island* island : islands) {
    paces.push_back(island->pace);
  }
  out.together = train_together(paces, job.exchange, job.priors);
  out.tflops = 0;
  out.egress_usd_h = 0;
  for (std::size_t i = 0; i < islands.size(); ++i) {
    const Share& share = out.together->shares[i];
    const double merges_h = kHour / (share.interval_steps * paces[i].step_s);
    *out.tflops += islands[i]->tflops * share.worth *
                   islands_factor(static_cast<int>(islands.size()), job.priors);
    out.egress_usd_h = out.egress_usd_h && islands[i]->egress_usd
                           ? std::optional(*out.egress_usd_h + merges_h * *islands[i]->egress_usd)
                           : std::nullopt;
  }
  if (request.tokens) {
    out.hours = start_hours(job) + *request.tokens / out.together->tokens_per_s / kHour;
  }
  if (out.hours && out.usd_h) {
    out.usd = *out.hours * (*out.usd_h * (1 + request.margin) + request.head_usd_h +
                            out.egress_usd_h.value_or(0));
  }
}

Figures figures_of(const PlanRequest& request, const std::vector<const Island*>& islands) {
  Figures out;
  out.quorum = quorum_for(islands.size(), request.job.exchange);
  out.quorum_live = chance_of(islands, out.quorum);
  out.usd_h = 0;
  bool speeds = true;
  for (const Island* island : islands) {
    out.usd_h =
        out.usd_h && island->usd_h ? std::optional(*out.usd_h + *island->usd_h) : std::nullopt;
    speeds = speeds && island->pace.tokens_per_s > 0;
  }
  if (speeds) {
    add_speed(request, islands, out);
  }
  return out;
}

bool is_allowed(const PlanRequest& request, const Figures& figures) {
  return figures.quorum >= request.job.exchange.quorum && figures.quorum_live >= 1 - request.risk &&
         (!request.hours_max || !figures.hours || *figures.hours <= *request.hours_max) &&
         (!request.usd_max || !figures.usd || *figures.usd <= *request.usd_max);
}

Problem problem_of(const PlanRequest& request, const std::vector<Island>& islands) {
  const bool by_tokens = request.tokens.has_value();
  Problem out;
  out.goal = request.goal;
  for (const Island& island : islands) {
    out.items.push_back({island.slot.text(),
                         std::max(kUsdMin, *island.usd_h * (1 + request.margin)),
                         by_tokens ? island.pace.tokens_per_s * kHour : island.tflops,
                         copies_max(request, island)});
  }
  add_buckets(islands, out);
  out.count_max = request.islands_max;
  out.usd_h_fixed = request.head_usd_h;
  if (request.usd_h_max) {
    out.usd_h_max = *request.usd_h_max - request.head_usd_h;
  }
  out.speed_min = request.tflops_min.value_or(0);
  out.work = request.tokens.value_or(0);
  out.hours_before = start_hours(request.job);
  out.factor = [&](int count) { return islands_factor(count, request.job.priors); };
  out.outcome = [&, by_tokens](const std::vector<std::size_t>& chosen) {
    std::vector<const Island*> some;
    for (const std::size_t index : chosen) {
      some.push_back(&islands[index]);
    }
    const Figures figures = figures_of(request, some);
    return Outcome{is_allowed(request, figures),
                   by_tokens ? figures.together->tokens_per_s * kHour : *figures.tflops,
                   *figures.usd_h * (1 + request.margin) + request.head_usd_h,
                   figures.hours.value_or(0), figures.usd.value_or(0)};
  };
  return out;
}

Plan plan_of_choice(const PlanRequest& request, const std::vector<Island>& candidates,
                    const Solution& solution) {
  std::vector<Island> islands;
  for (const std::size_t index : solution.chosen) {
    islands.push_back(candidates[index]);
    islands.back().usd_h_on_demand = on_demand_usd_h(request.job, candidates[index].slot);
  }
  std::sort(islands.begin(), islands.end(),
            [](const Island& a, const Island& b) { return a.slot.text() < b.slot.text(); });
  return plan_of(request, std::move(islands));
}

Plan best_plan(const PlanRequest& request) {
  Plan out = sift_offers(request);
  Problem problem = problem_of(request, out.candidates);
  std::set<std::vector<std::size_t>> found;
  problem.outcome = [&found, outcome = problem.outcome](const std::vector<std::size_t>& chosen) {
    return found.contains(chosen) ? Outcome{} : outcome(chosen);
  };
  for (int place = 0; place < request.top; ++place) {
    const Solution solution = solve(problem);
    out.proved = out.proved && solution.proved;
    out.gap = std::max(out.gap, solution.gap);
    if (solution.chosen.empty()) {
      break;
    }
    found.insert(solution.chosen);
    Plan one = plan_of_choice(request, out.candidates, solution);
    if (place == 0) {
      out.islands = std::move(one.islands);
      out.figures = std::move(one.figures);
    } else {
      out.next_best.push_back(std::move(one));
    }
  }
  return out;
}

// What each limit would have to be, with the others as they are; else what makes the model smaller.
std::vector<std::string> ways_out(const PlanRequest& request) {
  std::vector<std::string> out;
  const auto attempt = [&](Goal goal, std::optional<double> PlanRequest::* limit, auto text) {
    PlanRequest other = request;
    other.goal = goal;
    (other.*limit).reset();
    if ((request.*limit).has_value()) {
      if (const Plan plan = best_plan(other); !plan.islands.empty()) {
        out.push_back(text(plan.figures));
      }
    }
  };
  attempt(Goal::kCheapest, &PlanRequest::usd_h_max, [&](const Figures& f) {
    return strf("--budget {:.2f}", *f.usd_h * (1 + request.margin) + request.head_usd_h + 0.005);
  });
  attempt(Goal::kFastest, &PlanRequest::tflops_min,
          [](const Figures& f) { return strf("--flops {:.0f}", *f.tflops - 0.5); });
  if (request.tokens) {
    attempt(Goal::kSoonest, &PlanRequest::hours_max,
            [](const Figures& f) { return strf("--max-hours {:.1f}", *f.hours + 0.05); });
    attempt(Goal::kLeastCost, &PlanRequest::usd_max,
            [](const Figures& f) { return strf("--max-cost {:.2f}", *f.usd + 0.005); });
  }
  PlanRequest laxer = request;
  laxer.score_min = 0;
  if (const Plan plan = best_plan(laxer); !plan.islands.empty()) {
    double lowest = request.score_min;
    for (const Island& island : plan.islands) {
      lowest = std::min(lowest, island.capacity.score.value_or(lowest));
    }
    laxer.score_min = std::max(0.0, lowest - 1);
    out.push_back(
        strf("--min-score {:.0f}", best_plan(laxer).islands.empty() ? 0 : laxer.score_min));
  }
  PlanRequest smaller = request;
  smaller.job.train.nf4 = true;
  smaller.job.freedom.shard = false;
  if (!request.job.train.full && !request.job.train.nf4 && !best_plan(smaller).islands.empty()) {
    out.emplace_back("--base-quantization nf4");
  }
  smaller = request;
  smaller.job.train.seq_len /= 2;
  if (!best_plan(smaller).islands.empty()) {
    out.push_back(strf("--seq-len {:.0f}", smaller.job.train.seq_len));
  }
  return out;
}

}  // namespace

Plan plan_of(const PlanRequest& request, std::vector<Island> islands) {
  Plan out;
  out.islands = std::move(islands);
  std::vector<const Island*> all;
  for (const Island& island : out.islands) {
    all.push_back(&island);
  }
  out.figures = figures_of(request, all);
  return out;
}

std::vector<Ask> asks_before(const PlanRequest& request) {
  PlanRequest hopeful = request;
  hopeful.needs_score = false;
  std::set<std::pair<double, Ask>> ranked;
  for (const Island& island : sift_offers(hopeful).candidates) {
    ranked.emplace(*island.usd_h / island.tflops, Ask{pool_of(*island.offer), island.slot.nodes});
  }
  std::vector<Ask> out;
  for (const auto& [usd, ask] : ranked) {
    out.push_back(ask);
  }
  return out;
}

std::vector<Ask> asks_of(const std::vector<Island>& islands) {
  std::vector<Ask> out;
  std::map<Pool, int> together;
  for (const Island& island : islands) {
    if (island.offer != nullptr) {
      out.push_back({pool_of(*island.offer), island.slot.nodes});
      together[out.back().pool] += island.slot.nodes;
    }
  }
  for (const auto& [pool, nodes] : together) {
    out.push_back({pool, nodes});
  }
  return out;
}

Plan plan_fleet(const PlanRequest& request) {
  Plan out = best_plan(request);
  if (out.islands.empty()) {
    out.ways_out = ways_out(request);
  }
  return out;
}

}  // namespace yeto::fleet
