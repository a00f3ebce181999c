// SPDX-License-Identifier: Apache-2.0
// From flags to a fleet and its offers, for `yeto shape` and `yeto launch` alike.
#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <set>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/shared_rules.h"
#include "yeto/fleet/plan/cheap_extras.h"
#include "yeto/fleet/plan/one_island.h"
#include "yeto/fleet/plan/rl_planner.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/shape/exchange.h"
#include "yeto/fleet/shape/gpu_support.h"
#include "yeto/fleet/shape/head_place.h"
#include "yeto/fleet/shape/idle_gpus.h"
#include "yeto/fleet/shape/layouts.h"
#include "yeto/fleet/shape/long_rows.h"
#include "yeto/fleet/shape/market_data.h"
#include "yeto/fleet/shape/savings.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/fleet/shape/training.h"
#include "yeto/fleet/shape/work_at_risk.h"
#include "yeto/fleet/spec/conflicts.h"
#include "yeto/fleet/spec/rl_rules.h"
#include "yeto/fleet/spec/run_place.h"

namespace yeto::fleet {
namespace {

using Names = std::vector<std::string>;

constexpr std::size_t kOffersMax = 12;  // of a seat
// Of AWS, which answers 50 a day: before the first fleet is found, and in all.
constexpr int kAsksFirst = 16;
constexpr int kAsksMax = 24;
constexpr int kRoundsMax = 3;

// RunPod is removing spot pods from its API.
bool avoids_runpod_spot(const FlagValues& flags) { return !flags.on("spot"); }

// Those of kFleetFlags, with what flags say where their options leave it open.
std::vector<Slot> named_slots(const FlagValues& flags) {
  const auto fill = [&](Slot& choice) {
    if (choice.is_rented() && flags.has("learner-cpus")) {
      choice.options.insert({"cpus", {flags.text("learner-cpus"), {}}});
    }
    if (choice.is_rented() && choice.cloud != "modal" && flags.has("learner-instance-type")) {
      choice.options.insert({"type", {flags.text("learner-instance-type"), {}}});
    }
    for (const FlagName kind : FlagNames{"spot", "on-demand"}) {
      if (flags.on(kind) && catalogue().cloud(choice.cloud)->spot == "yes" && !choice.has("spot") &&
          !choice.has("on-demand")) {
        choice.options[std::string(kind)] = {};
      }
    }
    if (choice.cloud == "runpod" && !choice.has("spot") && avoids_runpod_spot(flags)) {
      choice.options["on-demand"] = {};
    }
  };
  std::vector<Slot> out = parse_islands(flags).fleet.slots;
  for (Slot& slot : out) {
    fill(slot);
    std::ranges::for_each(slot.others, fill);
  }
  return out;
}

Names rented_clouds(const std::vector<Slot>& slots) {
  Names out;
  for (const Slot& slot : slots) {
    for (const Slot& choice : choices_of(slot)) {
      if (is_rented(choice.cloud) && std::ranges::count(out, choice.cloud) == 0) {
        out.push_back(choice.cloud);
      }
    }
  }
  return out;
}

// A hosts.yaml that cannot be read stops no fleet without hosts.
Result<std::vector<KnownHost>> hosts_for(const std::vector<Slot>& slots) {
  const bool needed = std::ranges::any_of(slots, [](const Slot& slot) {
    return std::ranges::count(choices_of(slot), "ssh", &Slot::cloud) > 0;
  });
  return needed ? known_hosts() : std::vector<KnownHost>();
}

// Gives the job its market, and returns the clouds that the fleet may be on: those that are named,
// else those with credentials, else all.
Names open_market(const FlagValues& flags, MarketData& clouds, ShapeAnswer& answer) {
  const bool any = !flags.has("gpu") && !flags.has("clouds");
  Names wanted = any                ? all_rented_clouds()
                 : flags.has("gpu") ? rented_clouds(answer.chosen.slots)
                                    : answer.request.clouds;
  const std::shared_ptr<Market> market = clouds.open_market(wanted);
  if (!flags.has("gpu") && avoids_runpod_spot(flags)) {
    std::erase_if(market->offers,
                  [](const Offer& one) { return one.cloud == "runpod" && one.spot; });
  }
  answer.request.job.market = market;
  Names closed = wanted;
  std::erase_if(closed, [&](const std::string& cloud) { return clouds.is_enabled(cloud); });
  if (any && closed != wanted) {
    market->closed.insert(closed.begin(), closed.end());
    std::erase_if(wanted, [&](const std::string& cloud) { return market->closed.contains(cloud); });
  } else if (!closed.empty() && !flags.on("offline")) {
    answer.chosen.notes.push_back(
        strf("no credentials or no SDK for {}; run yeto doctor", joined(closed)));
  }
  return wanted;
}

void locate_buckets(const FlagValues& flags, MarketData& clouds, Job& job) {
  job.copies.checkpoint.region = clouds.bucket_region(checkpoint_store(flags));
  job.copies.output.region = clouds.bucket_region(flags.text("output"));
  if (job.rl) {
    job.rl->store.region = clouds.bucket_region(flags.text("rl-store"));
  } else {
    job.copies.snapshot.region = clouds.bucket_region(flags.text("snapshot-store"));
  }
}

// A flag that the user gave stays. A launch on own machines makes no plan, so there the settings
// change only for a link that was described.
TrafficFreedom traffic_freedom(const FlagValues& flags, bool rents, Names syncer_clouds) {
  const bool tunes = !config::is_rl(flags) && (rents || describes_links(flags));
  // A run keeps its merge settings.
  const bool merges = tunes && !flags.has("resume-from") && !flags.has("resume-run");
  const bool any_codec = !flags.given("wire-dtype");
  const bool any_checkpoints =
      !flags.given("checkpoint-every") && flags.text("durability") != "commit";
  return {.codec = merges && any_codec,
          // --total-steps counts merges, so another interval would change how much is trained.
          .interval = merges && !flags.given("sync-interval-steps") && !flags.has("total-steps"),
          .checkpoints = tunes && any_checkpoints,
          .syncer_clouds = std::move(syncer_clouds),
          .head = flags.text("controller") != "local" && !flags.has("syncer-instance-type") &&
                  !flags.given("head-cost") && flags.text("syncer-memory") == "auto",
          .state_interval = any_checkpoints,
          .lone_merges_in_f32 = any_codec && !config::is_rl(flags)};
}

// The flags that make `asked` the planned job.
FlagTexts picks_of(const FlagValues& flags, const Job& asked, const Job& planned) {
  FlagTexts out;
  if (flags.text("syncer-region") == "auto" && is_rented(planned.syncer_cloud)) {
    out.push_back({"syncer-region", syncer_place(planned)});
  }
  if (planned.exchange.head.instance_type != asked.exchange.head.instance_type) {
    out.push_back({"syncer-instance-type", planned.exchange.head.instance_type});
  }
  if (!planned.has_small_head() && planned.syncer_bytes() < kUsualHeadGb * kGb &&
      flags.text("syncer-memory") == "auto") {
    out.push_back({"syncer-memory", strf("{:.0f}", planned.syncer_bytes() / kGb)});
  }
  const double bytes = planned.exchange.bytes_up;
  if (bytes < asked.exchange.bytes_up ||
      (bytes > asked.exchange.bytes_up && exchanges_gradients(planned.exchange.mode) &&
       planned.islands > 1)) {
    out.push_back({"wire-dtype", codec_name_of(bytes)});
  }
  if (planned.copies.snapshot.cloud != asked.copies.snapshot.cloud) {
    out.push_back({"snapshot-store", default_store(flags, StoreKind::kSnapshots)});
  }
  if (planned.exchange.interval_steps != asked.exchange.interval_steps) {
    out.push_back({"sync-interval-steps", strf("{:g}", planned.exchange.interval_steps)});
  }
  if (planned.copies.checkpoint_every_s != asked.copies.checkpoint_every_s) {
    out.push_back({"checkpoint-every", strf("{:g}", planned.copies.checkpoint_every_s)});
    if (asked.copies.checkpoint_every_s == 0) {
      out.push_back({"durability", "interval"});
    }
  }
  return out;
}

void keep_merges(ShapeAnswer& answer) {
  if (answer.request.job.exchange.bytes_up == 2) {
    answer.picks.push_back({"wire-dtype", "bf16"});
  }
  answer.picks.push_back({"outer", "direct"});
  answer.chosen.lone_island_merges = true;
  answer.chosen.notes.emplace_back(
      "the weights and optimizer state are too large for the memory of the island's host or of a "
      "head node, so the island sends only compressed weights and its result is not reproducible; "
      "--optimizer adamw-8bit has a third of the state");
}

// Lists what the planner has chosen. `asked` is the job that it began with.
void set_picks(PlanRequest asked, const TrafficFreedom& freedom, ShapeAnswer& answer) {
  const FlagValues& flags = answer.asked;
  const PlanRequest& planned = answer.request;
  const ExchangeMode mode = planned.job.exchange.mode;
  if (const auto& settings = trains_alone(mode) ? freedom.none : freedom.gradients;
      settings && has_one_optimizer(mode)) {
    asked = settings->applied_to(asked);
  }
  if (trains_alone(mode)) {
    answer.exchange_reason.clear();
  }
  const bool is_decided = !exchange_by_flags(flags).value_or(ExchangeChoice{}).needs_fast_links;
  if ((exchanges_gradients(mode) || answer.other_exchange) && is_decided &&
      !config::chosen_exchange(flags)) {
    answer.picks.push_back({"exchange", exchange_name(mode)});
  }
  std::ranges::move(picks_of(flags, asked.job, planned.job), std::back_inserter(answer.picks));
  if (freedom.none && answer.plan.islands.size() == 1 && merges_weights(mode)) {
    keep_merges(answer);
  }
  std::ranges::copy(answer.picks, std::back_inserter(answer.chosen.picks));
  if (!flags.given("head-cost") && planned.head_usd_h > 0 &&
      planned.head_usd_h != PlanRequest{}.head_usd_h) {
    answer.chosen.picks.push_back({"head-cost", strf("{:g}", planned.head_usd_h)});
  }
}

// A score for one island says little of several: what a fleet counts on is asked, and it is looked
// for again.
Purchases verified_purchases(const ShapeAnswer& answer, const TrafficFreedom& freedom,
                             MarketData& clouds) {
  PlanRequest request = answer.request;
  clouds.ask(asks_before(request), kAsksFirst);
  for (int round = 0;; ++round) {
    request.asked_only = round == kRoundsMax;
    Purchases found =
        best_buy(request, freedom, job_size(answer), sizes_fleet_to_job(answer.asked));
    if (request.asked_only || !clouds.ask(asks_of(found.chosen.plan.islands), kAsksMax)) {
      return found;
    }
  }
}

std::vector<const Island*> seat_substitutes(const ShapeAnswer& answer, std::size_t seat) {
  const Island& island = answer.plan.islands[seat];
  const std::optional<int> gpus_max = job_size(answer).gpus_max;
  std::vector<const Island*> all = substitutes_for(answer.request, answer.plan, seat);
  // A disk image exists on one cloud only.
  const bool stays = !answer.asked.text("learner-image", "docker:").starts_with("docker:");
  std::erase_if(all, [&](const Island* one) {
    return (stays && one->slot.cloud != island.slot.cloud) ||
           (gpus_max && one->slot.count > std::max(*gpus_max, island.slot.count));
  });
  return spread_out(island, std::move(all), kOffersMax - 1);
}

PricedSlot priced(const ShapeAnswer& answer, std::size_t seat, const Island& island) {
  return {island.offer == nullptr ? island.slot : pinned_to(*island.offer, island.slot),
          island.usd_h.value_or(0),
          seat_traffic_usd_h(answer.request.job, answer.plan, seat, island)};
}

// So that islands of one pool begin on the hosts that the plan has priced.
void put_hosts_first(const Slot& assigned, std::vector<PricedSlot>& offers) {
  std::ranges::stable_partition(offers, [&](const PricedSlot& offer) {
    return assigned.hosts.empty() || offer.slot.hosts == assigned.hosts;
  });
}

void search_fleet(const TrafficFreedom& freedom, MarketData& clouds, ShapeAnswer& answer) {
  ChosenFleet& out = answer.chosen;
  if (std::optional<FlagError> refusal = answer.request.job.rules.refusal({.gpu = ""})) {
    refusal->why = std::exchange(refusal->what, "no rented GPU can train this job");
    refusal->why_is_place = false;
    out.errors.push_back(*refusal);
    return;
  }
  Purchases found = verified_purchases(answer, freedom, clouds);
  add_cheap_extras(freedom, found.chosen);
  answer.request = std::move(found.chosen.request);
  answer.other_exchange = std::move(found.other_exchange);
  answer.single = std::move(found.single);
  answer.with_weights = std::move(found.with_weights);
  answer.quickest = std::move(found.quickest);
  const Plan& plan = answer.plan = std::move(found.chosen.plan);
  if (plan.islands.empty()) {
    out.errors.push_back(
        plan_error(ErrorCode::kNoPlan, "no fleet meets the requirements",
                   strf("{} of {} offers were rejected", plan.rejected.size(), plan.offers),
                   "run yeto shape --explain with the same flags to see why"));
    for (const std::string& way : plan.ways_out) {
      out.errors.back().hints.push_back(strf("a fleet is possible with {}", way));
    }
  }
  for (std::size_t seat = 0; seat < plan.islands.size(); ++seat) {
    out.slots.push_back(plan.islands[seat].slot);
    auto& offers = out.offers.emplace_back(1, priced(answer, seat, plan.islands[seat]));
    for (const Island* other : seat_substitutes(answer, seat)) {
      offers.push_back(priced(answer, seat, *other));
    }
  }
}

// Which of trainer and engine is too large, and the flags that would help.
FlagError refuse_rl_memory(const ShapeAnswer& answer, const Island& island) {
  const Engines& engines = island.rl.engines;
  const bool engine =
      engines.count > 0 && !engines.fits && !island.rl.teaches() && island.slot.gpu != "cpu";
  const std::string why =
      engine
          ? strf("an engine{} needs {:.1f} GB per GPU, and its share of the GPU is {:.1f} GB",
                 answer.request.job.rl->teacher ? " with its teacher" : "",
                 engines.memory.total_bytes() / kGb, engines.reserved_bytes / kGb)
          : strf("it needs {:.1f} GB per device, and {:.1f} of the device's {:.0f} GB can be used",
                 island.rl.peak_bytes / kGb, usable_bytes(island) / kGb,
                 island.memory_gb.value_or(0));
  if (island.rl.teaches()) {
    return plan_error(ErrorCode::kNoPlan, strf("the teacher does not fit {}", island.slot.text()),
                      why, "give --teacher-island more or larger GPUs");
  }
  const std::string flags =
      answer.better ? layout_text(answer.request.job.rl->layout, answer.better->layout) : "";
  const char* const other = engine && answer.request.job.rl->memory_fraction
                                ? "raise --rollout-memory-fraction"
                            : !engine && answer.request.job.train.full ? "--tuning lora"
                            : !std::has_single_bit(static_cast<unsigned>(island.slot.count))
                                ? "a number of GPUs that is a power of two"
                                : "lower --rollout-max-prompt-len or --rollout-max-response-len";
  return plan_error(
      ErrorCode::kNoPlan, strf("the model does not fit {}", island.slot.text()), why,
      flags.empty() ? strf("use more or larger GPUs, or {}", other) : "it fits with " + flags);
}

// Why a named slot, which becomes `first` or another of `ways`, cannot be launched.
std::optional<FlagError> refuse_slot(const ShapeAnswer& answer, const Island& first,
                                     const std::vector<Island>& ways) {
  const PlanRequest& request = answer.request;
  const std::string name = first.slot.text();
  if (ways.empty() && first.offer != nullptr) {
    return plan_error(
        ErrorCode::kPrice, strf("the price of {} is implausible: {}", name, first.offer->doubt),
        "there is no other offer for it", "add --accept-price, or choose other machines");
  }
  if (ways.empty()) {
    return plan_error(ErrorCode::kPrice, strf("no price is known for {}", name),
                      "no offer matches these GPUs, this region and these options",
                      "remove the region or the options, or change the GPU count");
  }
  for (const Island& way : ways) {
    if (!way.refusal.empty()) {
      const std::optional<FlagError> rule = request.job.rules.refusal(way.slot, way.rl.trains());
      return plan_error(rule && request.job.rl ? rule->code : ErrorCode::kConflict,
                        strf("{} cannot train this job", way.slot.text()),
                        rule ? rule->what : way.refusal,
                        rule ? rule->hints.front() : "leave the parallel sizes to Yeto");
    }
    if (way.memory_gb && !way.fitted.fits) {
      return with_fp16_hint(
          request.job.rl ? refuse_rl_memory(answer, way) : refuse_sft_memory(answer, way),
          request.job, way);
    }
    if (!way.may_fit_host()) {
      FlagError error = plan_error(
          ErrorCode::kNoPlan, strf("the host of {} has too little memory", way.slot.text()),
          strf("the island needs {:.1f} GB of RAM, and may use {:.1f} of the host's {:.0f} GB",
               way.host_need_gb, way.usable_host_gb(), way.host_gb.value_or(0)),
          "use machines with more RAM");
      if (!request.job.rl) {
        std::ranges::move(ways_to_fit(answer, way), std::back_inserter(error.hints));
      }
      return error;
    }
  }
  if (request.needs_score && !first.capacity.score) {
    return plan_error(ErrorCode::kNoPlan, strf("no availability score is known for {}", name),
                      "--strict-capacity-check requires one", "remove --strict-capacity-check");
  }
  return std::nullopt;
}

void check_budget(std::optional<double> budget, double usd_h, const char* why, ChosenFleet& out) {
  if (budget && usd_h > *budget) {
    out.errors.push_back(plan_error(ErrorCode::kNoPlan,
                                    strf("the fleet costs {:.2f} $/h, which is above --budget {:g}",
                                         std::ceil(100 * usd_h - 1e-9) / 100, *budget),
                                    why, "raise --budget, or use fewer islands"));
  }
}

void check_head_memory(const FlagValues& flags, ShapeAnswer& answer) {
  const HeadType& head = answer.request.job.exchange.head;
  const double gb = flags.number("syncer-memory", answer.request.job.syncer_bytes() / kGb);
  if (head.memory_gib > 0 && gb > head.memory_gib) {
    answer.chosen.errors.push_back(plan_error(
        ErrorCode::kNoPlan, strf("the head node {} has too little memory", head.instance_type),
        strf("the syncer needs {:.0f} GB, and it has {:.0f}", gb, head.memory_gib),
        "give a larger --syncer-instance-type, or remove that flag"));
  }
}

void check_limits(ShapeAnswer& answer) {
  const PlanRequest& request = answer.request;
  const Figures& figures = answer.plan.figures;
  check_budget(request.usd_h_max, request.budgeted(figures),
               "the total includes --price-margin, the head node and the traffic", answer.chosen);
  const auto compare = [&](const char* flag, const char* unit, std::optional<double> value,
                           std::optional<double> limit) {
    if (value && limit && *value > *limit) {
      answer.reaches_tokens = figures.rl.has_value();  // In RL these limits only stop the run.
      answer.chosen.notes.push_back(strf("training {} needs {:.2f} {}, which is above --{} {:g}",
                                         figures.rl ? "for --total-steps" : "on --tokens", *value,
                                         unit, flag, *limit));
    }
  };
  compare("max-hours", "h", figures.hours, request.hours_max);
  compare("max-cost", "$ with --price-margin", figures.usd, request.usd_max);
}

void price_fleet(const FlagValues& flags, const TrafficFreedom& freedom, MarketData& clouds,
                 ShapeAnswer& answer) {
  Job& job = answer.request.job;
  ChosenFleet& out = answer.chosen;
  // Islands on this machine share its memory.
  job.host_gb /= std::max(
      1.0, static_cast<double>(std::ranges::count(out.slots, std::string("local"), &Slot::cloud)));
  const HostAssignment assigned = assign_hosts(out.slots, job.hosts);
  out.notes.insert(out.notes.end(), assigned.shortages.begin(), assigned.shortages.end());
  const std::size_t trainers = parse_fleet(flags.text("gpu")).fleet.slots.size();
  const auto job_of = [&](std::size_t seat) {
    Job own = job;
    if (own.rl && seat >= trainers) {
      const bool teaches = own.rl->island_teacher && seat + 1 == out.slots.size();
      own.rl->role = teaches ? RlRole::kTeacher : RlRole::kRollout;
    }
    return own;
  };
  const auto rent = [&] {
    std::vector<Island> islands;
    for (const Slot& slot : assigned.slots) {
      islands.push_back(rent_island(job_of(islands.size()), slot));
    }
    if (islands.size() == 1 && freedom.none) {  // Its state may need a host with more memory.
      const Job alone = freedom.none->applied_to(answer.request).job;
      if (Island island = rent_island(alone, assigned.slots.front()); state_fits(alone, island)) {
        islands.front() = std::move(island);
      }
    }
    return islands;
  };
  clouds.ask(asks_of(rent()), kAsksMax);
  const Plan untuned =
      job.rl ? rl_plan_of(answer.request, job.rl->layout, rent()) : plan_of(answer.request, rent());
  Purchases tuned = best_exchange(answer.request, freedom, job_size(answer), untuned);
  answer.single = single_machine_for(answer.request, freedom, job_size(answer), tuned.chosen);
  add_cheap_extras(freedom, tuned.chosen);
  answer.request = std::move(tuned.chosen.request);
  answer.plan = std::move(tuned.chosen.plan);
  answer.other_exchange = std::move(tuned.other_exchange);
  answer.better = job.rl ? best_layout(answer.request, answer.plan.islands) : std::nullopt;
  for (std::size_t seat = 0; seat < out.slots.size(); ++seat) {
    const std::vector<Island> ways = ways_to_rent(job_of(seat), out.slots[seat], kOffersMax);
    std::ranges::transform(ways, std::back_inserter(out.offers.emplace_back()),
                           [&](const Island& way) { return priced(answer, seat, way); });
    put_hosts_first(assigned.slots[seat], out.offers.back());
    const auto error = refuse_slot(answer, answer.plan.islands[seat], ways);
    if (error && (out.errors.empty() || out.errors.back().what != error->what)) {
      out.errors.push_back(*error);
    }
  }
  check_limits(answer);
}

void note_island(const Island& island, Names& notes) {
  if (island.offer == nullptr) {
    return;
  }
  const Offer& offer = *island.offer;
  if (!offer.doubt.empty()) {
    notes.push_back(strf("the price of {} is implausible: {}", island.slot.text(), offer.doubt));
  }
  if (island.capacity.score == 0) {
    notes.push_back(strf("{} is currently sold out", pinned_to(offer, island.slot).text()));
  }
  if (const auto left = island.capacity.vcpus_free;
      left && *left < island.slot.nodes * offer.vcpus.value_or(0)) {
    notes.push_back(strf("{} needs more than the {:g} vCPUs that remain in the quota {}",
                         island.slot.text(), *left, island.capacity.quota));
  }
}

void note_unknown_memory(const Island& island, Names& notes) {
  const Card* const card = catalogue().card(island.slot.gpu);
  if (card != nullptr && !island.memory_gb && card->device != "cpu") {
    notes.push_back(strf("the memory of {} is unknown, so the model may not fit{}", card->name,
                         card->device == "npu" ? "; name the variant, such as 910b2" : ""));
  }
}

void note_full_host(const Island& island, Names& notes) {
  if (!island.fits_host() && island.may_fit_host()) {
    notes.push_back(strf(
        "{} may run out of RAM: it needs up to {:.1f} of the host's {:.1f} GB; use machines with "
        "more RAM",
        island.slot.text(), island.host_need_gb, island.host_gb.value_or(0)));
  }
}

void note_faster_layout(const Job& job, const Island& island, Names& notes) {
  if (!job.backend.as_written || !island.fitted.fits) {
    return;
  }
  if (const std::optional<Island> proposal = proposal_for(job, island)) {
    notes.push_back(strf("{} would be about {:.1f} times as fast with Megatron-Core as '{}'",
                         island.slot.text(), proposal->pace.tokens_per_s / island.pace.tokens_per_s,
                         proposal->slot.text()));
  }
}

// One note for each thing that is not known, with the clouds of which it is not.
void note_clouds(const ShapeAnswer& answer, Names& notes) {
  std::set<std::string> undated;
  std::set<std::string> unpriced = {answer.request.job.syncer_cloud};
  for (const Island& island : answer.plan.islands) {
    unpriced.insert(island.slot.cloud);
    if (island.offer != nullptr && !island.offer->age_s) {
      undated.insert(island.slot.cloud);
    }
  }
  std::erase_if(unpriced, [](const std::string& cloud) {
    return catalogue().egress_usd_gb(cloud, Reach::kInternet).has_value();
  });
  const auto add = [&](const char* before, const std::set<std::string>& clouds, const char* after) {
    std::string names;
    for (const std::string& cloud : clouds) {
      names += (names.empty() ? "" : cloud == *clouds.rbegin() ? " and " : ", ") + cloud;
    }
    if (!names.empty()) {
      notes.push_back(strf("{} {} {}", before, names, after));
    }
  };
  add("prices for", undated, "come from the built-in catalog, not from the cloud");
  add("the price of traffic from", unpriced, "is unknown and not counted");
}

void note_orphans(const ChosenFleet& fleet, Names& notes) {
  for (const std::vector<PricedSlot>& offers : fleet.offers) {
    for (const PricedSlot& offer : offers) {
      const Cloud& cloud = *catalogue().cloud(offer.slot.cloud);
      if (cloud.keeps_preempted_disk && offer.slot.has("spot")) {
        notes.push_back(
            cloud.name +
            " keeps the disk of a preempted machine; if the controller is lost before it "
            "deletes that disk, the disk is billed until you run yeto down");
      }
    }
  }
}

void note_runpod_spot(const ChosenFleet& fleet, Names& notes) {
  std::vector<Slot> slots = fleet.slots;
  for (const std::vector<PricedSlot>& offers : fleet.offers) {
    std::ranges::transform(offers, std::back_inserter(slots), &PricedSlot::slot);
  }
  if (std::ranges::any_of(
          slots, [](const Slot& one) { return one.cloud == "runpod" && one.has("spot"); })) {
    notes.emplace_back(
        "runpod is removing spot pods from its API, so an order for one may be refused; use "
        "on-demand machines there");
  }
}

void note_rare_merges(const ShapeAnswer& answer, std::vector<std::string>& notes) {
  const Job& job = answer.request.job;
  const std::optional<Together>& together = answer.plan.figures.together;
  if (!together || job.rl || !merges_weights(job.exchange.mode) || answer.plan.islands.size() < 2) {
    return;
  }
  if (const double steps = together->most_interval_steps();
      steps > 2 * std::max(job.exchange.interval_steps, job.priors.interval_steps_free)) {
    notes.push_back(
        strf("an island takes about {:.0f} steps until weights are averaged, not the {:g} of "
             "--sync-interval-steps, which can raise the loss; use a larger batch, "
             "--lockstep or one island",
             steps, job.exchange.interval_steps));
  }
}

void add_notes(const FlagValues& flags, ShapeAnswer& answer) {
  Names& notes = answer.chosen.notes;
  if (!answer.model.shape.is_known()) {
    notes.emplace_back(
        "only the model's parameter count is known, not its config.json, so the memory estimate is "
        "rough");
  }
  if (answer.model.shape.is_diffusion()) {
    notes.emplace_back(answer.model.source == "table"
                           ? "only the parameter count is known, so the estimates are rough"
                           : "the estimates use a model of transformer blocks that was never "
                             "calibrated on diffusion runs");
    if (const double gb = answer.data.examples.value_or(0) * answer.model.shape.cache_bytes / kGb;
        gb >= 1) {
      notes.push_back(
          strf("latents and text embeddings take up to {:.0f} GB of each machine's disk, and about "
               "{} of GPU time to encode",
               gb, human_seconds(job_size(answer).encoding_s)));
    }
  }
  for (const FlagName flag : FlagNames{"train-modules", "dora", "eval-worker"}) {
    if (flags.text(flag, "false") != "false") {
      notes.push_back(strf("the memory estimate does not include --{}", flag));
    }
  }
  if (const auto& rl = answer.request.job.rl; rl && !flags.has("gpu") && rl->store.cloud.empty()) {
    notes.emplace_back("separate rollout islands are considered only with a bucket as --rl-store");
  }
  if (answer.request.job.rl && flags.has("rl-algorithm-spec") && !flags.has("rl-kl-coef")) {
    notes.emplace_back("the estimate counts a reference model only if --rl-kl-coef is given");
  }
  for (const Island& island : answer.plan.islands) {
    note_island(island, notes);
    note_unknown_memory(island, notes);
    note_full_host(island, notes);
    note_faster_layout(answer.request.job, island, notes);
  }
  if (const double seats = answer.request.job.open_seats; seats > 0 && !answer.request.job.rl) {
    notes.push_back(
        strf("speed and traffic leave out islands that may join ({:g}); to plan one, add "
             "for example join:1xrtx-4090[uplink=20,downlink=200] to --gpu",
             seats));
  }
  note_rare_merges(answer, notes);
  Names minor;
  note_clouds(answer, minor);
  note_orphans(answer.chosen, minor);
  answer.chosen.minor_notes.insert(minor.begin(), minor.end());
  std::ranges::move(minor, std::back_inserter(notes));
  note_runpod_spot(answer.chosen, notes);
  note_head_limits(flags, answer, notes);
  std::ranges::move(gpu_support_notes(answer), std::back_inserter(notes));
  std::ranges::move(checkpoint_warnings(answer), std::back_inserter(notes));
  std::ranges::move(long_row_notes(answer), std::back_inserter(notes));
  std::ranges::move(rl_choice_notes(answer), std::back_inserter(notes));
  const Figures& figures = answer.plan.figures;
  if (const double usd_h = total_usd_h(answer.request, figures);
      figures.usd_h && figures.training_traffic_usd_h() > kTrafficShareMax * usd_h) {
    std::string note =
        strf("traffic is {:.0f} % of the price", 100 * figures.traffic_usd_h() / usd_h);
    if (exchanges_gradients(answer.request.job.exchange.mode)) {
      note += "; a larger batch sends less";
    } else if (trains_alone(answer.request.job.exchange.mode)) {
      note += "; uploads to an S3 bucket in the island's AWS region are free";
    } else {
      note += strf("; it is cheapest with all islands{} in one region",
                   figures.rl ? " and the bucket" : "");
    }
    notes.push_back(std::move(note));
  }
  if (const std::optional<Together>& it = figures.together;
      it && it->batch < it->batch_min && !answer.idle) {
    notes.push_back(small_batch_note(it->batch, it->batch_min));
  }
  std::sort(notes.begin(), notes.end());
  notes.erase(std::unique(notes.begin(), notes.end()), notes.end());
}

// The fleet that was found, and in RL its layout.
void pick_found_fleet(ShapeAnswer& answer) {
  std::array<FleetSpec, 2> fleets;  // In the order of kFleetFlags.
  for (const Island& island : answer.plan.islands) {
    fleets[island.rl.trains() ? 0 : 1].slots.push_back(island.slot);
  }
  FlagTexts& picks = answer.chosen.picks;
  for (std::size_t i = 0; i < fleets.size() && !fleets[i].slots.empty(); ++i) {
    picks.push_back({kFleetFlags[i], fleets[i].text()});
  }
  if (const auto& rl = answer.plan.figures.rl) {
    std::ranges::move(layout_flags({}, rl->layout), std::back_inserter(picks));
  }
}

// The islands of --gpu get their layouts before they are priced, and keep them.
void settle_layouts(bool chooses, ShapeAnswer& answer) {
  Job& job = answer.request.job;
  if (job.rl || !answer.asked.has("gpu")) {
    return;
  }
  if (FleetSpec fleet = parse_fleet(answer.asked.text("gpu")).fleet;
      chooses && add_layout_options(job, fleet.slots)) {
    answer.asked = with_spelling(answer.asked, {{"gpu", fleet.text()}});
  }
  job.backend.as_written = true;
}

// What the controller cannot measure, or must know beforehand.
void set_planned_costs(ShapeAnswer& answer) {
  const Figures& figures = answer.plan.figures;
  const bool is_direct = answer.request.job.exchange.to_bucket;
  answer.chosen.store_usd_h = figures.rl ? figures.training_traffic_usd_h() - figures.rl->sync_usd_h
                              : is_direct ? figures.training_traffic_usd_h()
                                          : figures.copies_usd_h;
  answer.chosen.last_download_usd =
      last_download_usd(answer.request, figures) +
      (is_direct ? figures.first_upload_usd + figures.ending.upload_usd : 0);
}

// Memory depends on the largest sample, and time on the mean.
void take_sample_sizes(const SampleSizes& samples, SizedModel& model) {
  model.shape.sample_tokens = samples.largest_tokens;
  model.shape.cache_bytes = samples.cache_bytes;
  model.shape.encoding_s = samples.encoding_s;
  model.unit = samples.unit;
  model.unit_tokens = samples.mean_tokens;
}

// A launch takes the islands of --gpu as they are written: it does not `choose_layouts`.
Result<ShapeAnswer> plan_from(const FlagValues& given, bool choose_layouts,
                              const DataSize& data = {}) {
  ShapeAnswer out;
  out.data = data;
  if (data.seq_len && (data.seq_len != given.integer("seq-len") || !data.length_note.empty())) {
    out.chosen.picks.push_back({"seq-len", std::to_string(*data.seq_len)});
  }
  if (!data.length_note.empty()) {
    out.chosen.notes.push_back(data.length_note);
  }
  const FlagValues& flags = out.asked = with_flags(given, out.chosen.picks);
  out.request = plan_request(flags, out.chosen.errors);
  YETO_ASSIGN(out.model, size_model(flags));
  if (out.request.needs_score && !out.model.shape.is_known()) {
    return fail(ErrorCode::kModel, "only the parameter count of the model is known",
                "--strict-capacity-check",
                "remove --strict-capacity-check to plan with a rough memory estimate");
  }
  if (config::is_diffusion(flags)) {
    out.model.facts["model.model_type"] = out.model.shape.family;
  }
  if (data.samples) {
    take_sample_sizes(*data.samples, out.model);
  }
  add_model(flags, out.model, out.request.job);
  add_batch(flags, data, out.request.job);
  out.request.job.disks.input_bytes += data.examples.value_or(0) * out.model.shape.cache_bytes;
  TrainShape& train = out.request.job.train;
  train.image_tokens = data.image_tokens.value_or(train.image_tokens);
  train.image_share = data.image_share.value_or(train.image_share);
  out.chosen.model = out.model.facts;
  YETO_TRY(add_experience(flags, out));
  out.request.job.sized_gpus = make_sized_gpus();
  settle_layouts(choose_layouts, out);
  out.chosen.slots = named_slots(flags);
  YETO_ASSIGN(out.request.job.hosts, hosts_for(out.chosen.slots));
  MarketData clouds(flags, out.chosen.notes);
  const Names of_fleet = open_market(flags, clouds, out);
  TrafficFreedom freedom =
      traffic_freedom(flags, !of_fleet.empty(), place_syncer(flags, of_fleet, clouds, out));
  if (!of_fleet.empty()) {
    locate_buckets(flags, clouds, out.request.job);
  }
  if (out.request.job.rl) {
    out.picks = out.layout_picks = settle_rl_layout(flags, out);
  }
  allow_exchanges(flags, out, freedom);
  const PlanRequest asked = out.request;
  if (flags.has("gpu")) {
    price_fleet(flags, freedom, clouds, out);
  } else {
    search_fleet(freedom, clouds, out);
  }
  check_head_memory(flags, out);
  out.idle = advise_on_idle_gpus(asked, freedom, out);
  out.with_bucket = plan_with_bucket(asked, freedom, out);
  set_picks(asked, freedom, out);
  set_planned_costs(out);
  add_notes(flags, out);
  if (out.chosen.errors.empty() && !flags.has("gpu")) {
    pick_found_fleet(out);
  }
  return out;
}

bool shows_estimate(const FlagValues& flags) { return config::is_rl(flags) && flags.on("dry-run"); }

// Machines of one's own are tried whatever the estimate says: a wrong one would cost the run, and a
// try costs nothing. Of the plan, the flags take only the backend and layout of RL, how often one
// island uploads its state, and how weights cross links that were described.
void plan_own_machines(const FlagValues& flags, const DataSize& data, ChosenFleet& out) {
  out.model = local_model_facts(flags);
  const auto has_no_plan = [](const Slot& slot) { return slot.gpu == "cpu" || slot.gpu.empty(); };
  if (!shows_estimate(flags) && std::ranges::all_of(out.slots, has_no_plan)) {
    return;
  }
  const Result<ShapeAnswer> answer = plan_from(flags, false, data);
  if (!answer) {
    out.notes.push_back("cannot check whether the model fits in GPU memory: " +
                        answer.error().what);
    return;
  }
  out.model = answer->chosen.model;
  std::ranges::copy(answer->layout_picks, std::back_inserter(out.picks));
  std::ranges::copy_if(answer->picks, std::back_inserter(out.picks), [&](const auto& pick) {
    const ExchangeMode mode = answer->request.job.exchange.mode;
    return trains_alone(mode) ? pick.name == "checkpoint-every"
                              : merges_weights(mode) && !config::exchanges_gradients(flags) &&
                                    describes_links(flags) &&
                                    is_among("wire-dtype sync-interval-steps", pick.name);
  });
  std::ranges::move(checkpoint_warnings(*answer), std::back_inserter(out.notes));
  std::ranges::move(gpu_support_notes(*answer), std::back_inserter(out.notes));
  std::ranges::move(rl_choice_notes(*answer), std::back_inserter(out.notes));
  for (const FlagError& error : answer->chosen.errors) {
    out.notes.push_back(strf("{}: {}; {}", error.what, error.why, joined(error.hints)));
  }
  for (const Island& island : answer->plan.islands) {
    note_faster_layout(answer->request.job, island, out.notes);
  }
  out.estimate = shows_estimate(flags) ? std::make_shared<ShapeAnswer>(*answer) : nullptr;
}

// Else a seat would wait for a host that it may never take.
void check_budget_of_hosts(const FlagValues& flags, ChosenFleet& fleet) {
  double usd_h = 0;
  std::vector<Names> taken;  // A host serves one island.
  for (const std::vector<PricedSlot>& offers : fleet.offers) {
    const auto rank = [&](const PricedSlot& offer) {
      return std::pair(std::ranges::count(taken, offer.slot.hosts) > 0, offer.usd_h);
    };
    const PricedSlot& cheapest = *std::ranges::min_element(offers, {}, rank);
    usd_h += cheapest.usd_h;
    if (!cheapest.slot.hosts.empty()) {
      taken.push_back(cheapest.slot.hosts);
    }
  }
  check_budget(flags.has("budget") ? std::optional(flags.number("budget")) : std::nullopt, usd_h,
               "the prices of the hosts come from hosts.yaml", fleet);
}

}  // namespace

Result<std::vector<KnownHost>> known_hosts() {
  const std::filesystem::path file = yeto_home() / "hosts.yaml";
  const Result<std::string> text = read_text_file(file, std::size_t{1} << 20);
  if (!text && text.error().code != ErrorCode::kNotFound) {
    return fail(text.error());
  }
  return parse_hosts(text.value_or(""), file.string());
}

Result<ShapeAnswer> make_plan(const FlagValues& flags, const DataSize& data) {
  return plan_from(flags, true, data);
}

void note_cheaper_copy(ShapeAnswer& answer) {
  constexpr double kCostShareMax = 0.8;
  const FlagValues& flags = answer.asked;
  const KnownModel* const known = catalogue().model(flags.text("model"));
  const KnownModel* const bf16 = known ? catalogue().model(known->alias + "-bf16") : nullptr;
  // Only a mixture of experts gains enough from Megatron-Core, which takes no quantized weights.
  if (bf16 == nullptr || !answer.model.shape.has_experts() || !answer.chosen.errors.empty() ||
      flags.has("resume-run")) {
    return;
  }
  const Result<ShapeAnswer> copy =
      make_plan(with_flags(without_flags(without_capacity_check(flags), {"model-revision"}),
                           {{"model", bf16->alias}}),
                answer.data);
  if (!copy || !copy->chosen.errors.empty() || !copy->model.shape.is_known()) {
    return;
  }
  const double ours = effort_of({answer.request, answer.plan}, job_size(answer)).usd;
  const double theirs = effort_of({copy->request, copy->plan}, job_size(*copy)).usd;
  if (theirs < kCostShareMax * ours) {
    answer.chosen.notes.push_back(
        strf("--model {}, the same model in bf16, would cost about {:.0f} % less{}", bf16->alias,
             100 * (1 - theirs / ours),
             flags.has("gpu") ? strf(" as --gpu '{}'", copy->asked.text("gpu")) : ""));
  }
}

FlagValues without_capacity_check(const FlagValues& flags) {
  return with_flags(without_flags(flags, {"strict-capacity-check"}),
                    {{"skip-capacity-check", "true"}});
}

bool has_plan(const FlagValues& flags, const DataSize& data) {
  const Result<ShapeAnswer> answer = plan_from(without_capacity_check(flags), false, data);
  return !answer ||
         std::ranges::count(answer->chosen.errors, ErrorCode::kNoPlan, &FlagError::code) == 0;
}

bool sizes_fleet_to_job(const FlagValues& flags) {
  return flags.has("budget") && !flags.has("gpu") && !flags.has("flops") &&
         flags.text("objective") == "auto";
}

FlagValues with_planned_layouts(const FlagValues& flags) {
  const auto has_several_gpus = [](const Slot& slot) {
    return std::ranges::any_of(choices_of(slot), [](const Slot& one) {
      return one.gpu != "cpu" && one.nodes * one.count > 1;
    });
  };
  if (config::is_rl(flags) || std::ranges::none_of(named_slots(flags), has_several_gpus)) {
    return flags;
  }
  const Result<ShapeAnswer> answer = make_plan(flags);
  return answer ? answer->asked : flags;
}

ChosenFleet choose_fleet(const FlagValues& flags, const DataSize& data) {
  ChosenFleet out;
  out.slots = named_slots(flags);
  if (flags.has("gpu") && rented_clouds(out.slots).empty()) {
    const auto hosts = hosts_for(out.slots);
    if (!hosts) {
      out.errors = {config::flag_error_of(hosts.error())};
      return out;
    }
    for (const Slot& assigned : assign_hosts(out.slots, *hosts).slots) {
      const Slot& slot = out.slots[out.offers.size()];
      std::vector<PricedSlot>& offers = out.offers.emplace_back();
      for (const Slot& choice : choices_of(slot)) {
        offers.push_back({choice, price_of_hosts(choice, *hosts)});
      }
      put_hosts_first(assigned, offers);
    }
    check_budget_of_hosts(flags, out);
    const ExchangeChoice choice =
        exchange_by_flags(flags).value_or(exchange_on_own_machines(flags));
    if (exchanges_gradients(choice.mode) && !config::chosen_exchange(flags)) {
      out.picks.push_back({"exchange", exchange_name(choice.mode)});
    }
    if (!choice.reason.empty()) {
      out.notes.push_back(
          strf("--exchange auto -> {}: {}", exchange_name(choice.mode), choice.reason));
    }
    if (config::is_rl(flags) && data.seq_len) {
      out.picks.push_back({"seq-len", std::to_string(*data.seq_len)});
      out.notes.push_back(data.length_note);
    }
    plan_own_machines(with_flags(flags, out.picks), data, out);
    return out;
  }
  Result<ShapeAnswer> answer = plan_from(flags, false, data);
  if (!answer) {
    out.errors = {config::flag_error_of(answer.error())};
    return out;
  }
  note_cheaper_copy(*answer);
  out = answer->chosen;
  out.estimate = std::make_shared<ShapeAnswer>(*answer);
  return out;
}

}  // namespace yeto::fleet
