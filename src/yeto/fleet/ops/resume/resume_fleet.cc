// SPDX-License-Identifier: Apache-2.0
// The machines of a resumed run: another fleet or head than before, and machines that the run, or
// a copy of it, still has.
#include <algorithm>
#include <set>

#include "yeto/base/words.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/ops/launch/launch_steps.h"
#include "yeto/fleet/providers/providers.h"
#include "yeto/fleet/rent/ledger.h"
#include "yeto/fleet/run/commands.h"
#include "yeto/fleet/shape/exchange.h"
#include "yeto/fleet/spec/backends.h"
#include "yeto/fleet/spec/lone_island.h"
#include "yeto/fleet/spec/rl_rules.h"

namespace yeto::fleet::ops {
namespace {

// Whether a recorded value says something about machines that the command replaces.
bool is_replaced(const config::FlagSpec& spec, const FlagValues& given, const FlagValues& flags) {
  if (is_among("controller controller-job syncer-region syncer-public-addr head-cost "
               "syncer-instance-type",
               spec.name)) {
    return is_typed(given, "gpu") || is_typed(given, "controller") ||
           is_typed(given, "syncer-region");
  }
  if (spec.name == "start-quorum") {
    return !flags.given(spec.name);
  }
  const bool of_machines = spec.section == "machines" || spec.section == "planning" ||
                           is_among("ranks device", spec.name);
  return is_typed(given, "gpu") && of_machines && is_fleet_flag(spec.name) &&
         !is_among("budget min-islands env controller-poll orphan-timeout temporary-bucket",
                   spec.name);
}

void copy_flag(FlagName flag, const FlagValues& from, FlagValues& to) {
  const config::Setting* const setting = from.find(flag);
  setting != nullptr ? to.set(flag, *setting) : to.forget(flag);
}

FlagError keeps_islands(const RunRecord& before, std::string why) {
  Notes hints = {"name as many islands as before"};
  hints.push_back(
      strf("or start a new run from its weights: yeto export {} --out DIR, then yeto launch {} DIR",
           before.name, before.flags.text("tuning") == "full" ? "--model" : "--branch-from"));
  return flag_error(ErrorCode::kConflict, "--gpu", "this run must keep its number of islands",
                    std::move(why), std::move(hints));
}

bool has_built_in_backend(const RunRecord& record) {
  return std::ranges::all_of(record.islands, [&](const Slot& slot) {
    return is_among("torch fsdp mlx megatron", backend_of(record.flags, slot));
  });
}

// Empty if the syncer's checkpoint has all that another number of islands needs.
std::string why_not_resizable(const RunRecord& record) {
  const FlagValues& flags = record.flags;
  if (!config::has_one_optimizer(flags)) {
    return "it exchanges weights, so each island has its own optimizer";
  }
  if (!leases_rows(flags) || flags.text("data-sharding") == "static") {
    return "each island has a fixed shard of the data (--data-sharding static or --lockstep)";
  }
  if (!is_among("adamw muon", flags.text("optimizer"))) {
    return "several islands share the syncer's optimizer, and it has no " + flags.text("optimizer");
  }
  if (config::trains_alone(flags) && !has_built_in_backend(record)) {
    return "the optimizer state of a backend of your own stays on its island";
  }
  if (flags.has("resume-from") && !flags.on("allow-weights-only")) {
    return "it started from the snapshot of a single island (--resume-from)";
  }
  return {};
}

// Sets what follows from another number of islands, before they are placed.
Checked resize_run(const RunRecord& before, const FlagValues& given, Launch& launch) {
  FlagValues& flags = launch.record.flags;
  const auto islands = std::ssize(parse_fleet(flags.text("gpu")).fleet.slots);
  if (islands == std::ssize(before.islands) || config::is_rl(flags)) {
    return Unit{};
  }
  if (const std::string why = why_not_resizable(before); !why.empty()) {
    return fail(keeps_islands(before, strf("the run has {}, and the new fleet has {}; {}",
                                           before.islands.size(), islands, why)));
  }
  launch.resized = true;
  config::set_exchange(flags, config::exchange_of(flags));  // It was typed for another fleet.
  const bool alone = islands == 1 && has_built_in_backend(before) && would_train_alone(flags);
  config::set_exchange(flags, alone ? ExchangeMode::kNone : ExchangeMode::kGradients);
  launch.notes.push_back(
      strf("islands: {} -> {}, with --exchange {}; the batch, optimizer state, schedule and "
           "position in the data stay",
           before.islands.size(), islands, flags.text("exchange")));
  for (const FlagName flag : FlagNames{"quorum", "start-quorum", "min-islands"}) {
    if (flags.integer(flag) > islands && !is_typed(given, flag)) {
      launch.notes.push_back(
          strf("--{} {} is dropped: the run has fewer islands", flag, flags.text(flag)));
      copy_flag(flag, given, flags);
    }
  }
  for (const FlagName flag : FlagNames{"checkpoint-every", "durability"}) {
    if (!flags.given(flag)) {  // The planner may have chosen it for the previous fleet.
      copy_flag(flag, given, flags);
    }
  }
  if (flags.has("snapshot-store")) {  // The new islands must not find the snapshots of the old.
    const std::filesystem::path store = flags.text("snapshot-store");
    set_by_rule(flags, "snapshot-store", (store / strf("resumed-{}", before.resumed + 1)).string());
    launch.notes.push_back("snapshots now go to " + flags.text("snapshot-store"));
  }
  return Unit{};
}

// In RL, prompts are shared out by island, and each trainer has its own snapshots.
Checked check_same_islands(const RunRecord& before, const RunRecord& now) {
  if (config::is_rl(now.flags) &&
      (now.seats() != before.seats() || now.trainer_seats() != before.trainer_seats())) {
    const auto text = [](const RunRecord& record) {
      const int rollout = record.seats_before_teacher() - record.trainer_seats();
      const int teachers = record.seats() - record.seats_before_teacher();
      return strf("{}{}{}", std::ssize(record.islands) - rollout - teachers,
                  rollout > 0 ? strf(" and {} for rollouts", rollout) : "",
                  teachers > 0 ? " and 1 for the teacher" : "");
    };
    return fail(keeps_islands(
        before, strf("the run has {}, and the new fleet has {}", text(before), text(now))));
  }
  const std::string was = before.flags.text("island-backend", "torch");
  const std::string is = now.flags.text("island-backend", "torch");
  constexpr std::string_view kBuiltIn = "torch mlx megatron";
  if (was != is && !(is_among(kBuiltIn, was) && is_among(kBuiltIn, is))) {
    return fail(flag_error(
        ErrorCode::kConflict, "--island-backend",
        strf("the backend of a resumed run cannot change from {} to {}", was, is),
        "only torch, mlx and megatron read each other's snapshots", {"remove --island-backend"}));
  }
  return Unit{};
}

}  // namespace

bool is_fleet_flag(std::string_view flag) {
  const config::FlagSpec& spec = *config::find_flag(config::kLaunch, flag);
  if (spec.section == "machines" || spec.section == "planning") {
    return !is_among("control-store external-learners max-cost max-hours", flag);
  }
  return is_among(
             "gpu rl-rollout-fleet teacher-island island-backend ranks shard "
             "discard-checkpoint",
             flag) ||
         (spec.affects == config::Affects::kRounding && spec.role != config::Role::kContract);
}

Checked change_fleet(const FlagValues& given, Launch& launch, const Context& context) {
  if (std::ranges::none_of(given.all(), [&](const auto& entry) {
        return is_typed(given, FlagName::unchecked(entry.first)) && is_fleet_flag(entry.first);
      })) {
    return Unit{};
  }
  RunRecord& record = launch.record;
  const RunRecord before = record;
  const auto take = [&](FlagName flag, const FlagValues& from) {
    copy_flag(flag, from, record.flags);
  };
  for (const config::FlagSpec& spec : config::flag_table()) {
    if ((spec.verbs & config::kLaunch) != 0 &&
        ((is_typed(given, spec.name) && is_fleet_flag(spec.name)) ||
         is_replaced(spec, given, before.flags))) {
      take(spec.name, given);
    }
  }
  reopen_rl_choices(given, record.flags);
  YETO_TRY(fail_if_any({island_refusals(record.flags), machine_conflicts(record.flags)}));
  YETO_TRY(resize_run(before, given, launch));
  // The codec of gradients follows the links, which are now others.
  const bool new_codec = config::has_one_optimizer(record.flags) && is_typed(given, "gpu") &&
                         chooses_gradient_codec(record.flags) &&
                         (before.trainer_seats() > 1 || launch.resized);
  if (new_codec) {
    take("wire-dtype", given);
  }
  const FlagValues unplanned = record.flags;
  launch.fleet_changed = true;
  record.offers.clear();
  record.specs.clear();
  take("resume-run", given);  // It tells the planner that the run has begun, and is not recorded.
  record.flags.forget("branch-from");  // The launch has added --resume-from, which excludes it.
  const bool sizes_disks = record.flags.text("disk-size") == "auto";
  YETO_TRY(place_islands(launch, context));
  if (sizes_disks) {
    allow_for_images(record);
    YETO_TRY(allow_for_parent(record));
  }
  take("branch-from", before.flags);
  // The planner may choose how a new run trains and merges, but not this one.
  for (const config::FlagSpec& spec : config::flag_table()) {
    if ((spec.verbs & config::kLaunch) != 0 && !is_fleet_flag(spec.name) &&
        !(new_codec && spec.name == std::string_view("wire-dtype")) &&
        (spec.role == config::Role::kContract || spec.affects > config::Affects::kRounding)) {
      take(spec.name, unplanned);
    }
  }
  choose_gradient_codec(launch);
  return check_same_islands(before, record);
}

Checked check_same_batch(const RunRecord& before, const Launch& launch) {
  const std::optional<double> batch = parse_learner_check(before.check_json).gradient_batch;
  if (!launch.resized || !batch || batch == launch.check.gradient_batch) {
    return Unit{};
  }
  return fail(keeps_islands(before, strf("its global batch would change from {:g} to {:g}", *batch,
                                         launch.check.gradient_batch.value_or(0))));
}

std::vector<Machine> machines_of_run(const RunRecord& before, const RunRecord& now,
                                     const Context& context) {
  std::vector<Slot> places;
  for (const RunRecord* record : {&before, &now}) {
    if (record->has_head()) {
      places.push_back(head_offer(*record).slot);
    }
  }
  for (const auto& [seat, offers] : now.offers) {
    for (const PricedSlot& offer : offers) {
      if (offer.slot.is_rented() ||
          offer.slot.is_slurm()) {  // A host serves one island at a time anyway.
        places.push_back(offer.slot);
      }
    }
  }
  Providers real;
  real.slurm.set_default_login(head_host(before));
  const std::string run = rent_config(now).run;
  std::set<std::pair<std::string, std::vector<std::string>>> searched;
  std::vector<Machine> out;
  for (const Slot& place : places) {
    // This machine may have no access to the previous head. Renting reports such errors.
    if (searched.emplace(place.cloud + place.option("login"), place.hosts).second) {
      std::ranges::move(
          context.provider_or(real).find(place, run + "-").value_or(std::vector<Machine>()),
          std::back_inserter(out));
    }
  }
  return out;
}

Status check_not_shared(const RunLook& run) {
  const auto entries = read_journal(run.paths.journal());
  if (!run.moved || run.far || run.is_over() || !run.record || !entries) {
    return Unit{};
  }
  const Ledger ledger(*entries);
  const bool machines =
      std::ranges::any_of(ledger.rentals(), [](const Rental& one) { return !one.gone; });
  const bool stores = std::ranges::any_of(
      FlagNames{"control-store", "checkpoint-copy", "snapshot-store", "rl-store"},
      [&](FlagName flag) { return run.record->flags.has(flag); });
  if (!machines && !stores) {
    return Unit{};
  }
  return fail(ErrorCode::kConflict,
              strf("this folder was copied while run {} was active, and the original may still use "
                   "its {}",
                   run.name, machines ? "machines" : "stores"),
              run.paths.root.string(),
              strf("stop the original and copy it again; if it is lost, end the run from here "
                   "with: yeto down {} --force",
                   run.name));
}

}  // namespace yeto::fleet::ops
