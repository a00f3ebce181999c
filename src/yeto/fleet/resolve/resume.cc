// SPDX-License-Identifier: Apache-2.0
// A resumed run starts from its record, and takes only limits, places and machines from its
// command.
#include <filesystem>

#include "yeto/base/words.h"
#include "yeto/config/conditions.h"
#include "yeto/config/shared_rules.h"
#include "yeto/fleet/resolve/rules.h"
#include "yeto/fleet/shape/exchange.h"
#include "yeto/fleet/spec/backends.h"
#include "yeto/fleet/spec/child_flags.h"
#include "yeto/fleet/spec/conflicts.h"
#include "yeto/fleet/spec/lone_island.h"
#include "yeto/fleet/spec/rl_rules.h"

namespace yeto::fleet {
namespace {

bool is_limit(std::string_view flag) {
  return config::find_flag(config::kLaunch, flag)->section == "limits";
}

bool is_version_flag(std::string_view flag) {
  return flag.starts_with("save-") || flag == "early-stop" || flag == "load-best-model-at-end";
}

// Whether the flag only says where something is or goes (metrics too).
bool is_place_flag(std::string_view flag) {
  static const Notes others = split(
      "output hf-public hf-replace model-revision data-revision cache-dir cache-store "
      "snapshot-store rl-store "
      "rollout-python rollout-url rl-trainer-python control-store checkpoint-copy http "
      "sandbox-url teacher-url teacher-revision wandb wandb-project wandb-entity wandb-mode "
      "tensorboard",
      ' ');
  return std::ranges::count(kInputFlags, flag) + std::ranges::count(others, flag) > 0;
}

bool is_code_flag(std::string_view flag) { return std::ranges::count(kCodeFlags, flag) > 0; }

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

// Limits on the line take the place of the recorded ones, all together: the first that is reached
// ends a run, so one that is already reached must not stay.
void take_limits(const FlagValues& given, FlagValues& flags) {
  if (!flags.given("max-cost")) {
    flags.forget("max-cost");  // The default follows what the run has spent.
  }
  for (const config::FlagSpec& spec : config::flag_table()) {
    const bool replaced =
        (spec.verbs & config::kLaunch) != 0 && spec.section == "limits" && any_limit(given);
    if (replaced) {
      flags.forget(spec.name);
    }
    if (given.given(spec.name) &&
        (replaced || (is_version_flag(spec.name) && is_typed(given, spec.name)) ||
         spec.name == "max-cost" || spec.name == "max-hours")) {
      flags.set(spec.name, *given.find(spec.name));
    }
  }
}

void take_places(Draft& run) {
  const FlagValues& given = run.given;
  FlagValues& flags = run.flags();
  for (const FlagName flag : FlagNames{"model", "data"}) {
    if (is_typed(given, flag)) {
      flags.forget(FlagName::unchecked(strf("{}-revision", flag)));
    }
  }
  const std::string output = run.record.output;
  if (given.given("output") && given.text("output") != output) {
    flags.forget("hf-replace");  // It was given for another repository.
  }
  for (const auto& [name, setting] : given.all()) {
    const FlagName flag = FlagName::unchecked(name);
    if (name == "output" ? given.given(flag) : is_typed(given, flag) && is_place_flag(flag)) {
      flags.set(flag, setting);
    }
  }
  if (given.given("output") || output.empty()) {
    return;
  }
  flags.set("output", {output, output, "argv"});
  // A folder that a moved run records is the original's, or one of another machine.
  if (run.facts.stored->moved && !Place(output).is_remote()) {
    run.notes.push_back(
        strf("the run was moved, so its result stays in its folder and does not go to {}; "
             "--output names another place",
             output));
    flags.forget("output");
  }
}

void reset_if_chosen(FlagValues& flags, FlagName flag) {
  if (const config::Setting* const setting = flags.find(flag);
      setting != nullptr && setting->origin == "rule") {
    flags.set(flag, {config::value_or_default({}, flag), "", "default"});
  }
}

// Lets the planner choose again what it chose for the machines that the run had before.
void reopen_rl_choices(const FlagValues& given, FlagValues& flags) {
  if (!config::is_rl(flags)) {
    return;
  }
  if (flags.text("rl-backend") != "native") {  // That one runs on every machine.
    reset_if_chosen(flags, "rl-backend");
  }
  const FlagNames layout = {"tensor-parallel", "pipeline-parallel", "expert-parallel", "shard"};
  const auto is_new = [&](FlagName flag) { return is_typed(given, flag); };
  if (std::ranges::any_of(layout, is_new) ||
      std::ranges::any_of(
          FlagNames{"gpu", "rl-rollout-fleet", "rl-backend", "island-backend", "rollout-engine"},
          is_new)) {
    for (const FlagName flag : layout) {
      reset_if_chosen(flags, flag);
    }
    reset_if_chosen(flags, "rollout-num-gpus-per-engine");
    reset_if_chosen(flags, "rollout-engine");
  }
}

// An island that trains alone has no merges, so the limit counts optimizer steps, as with
// gradients.
void convert_total_steps(Draft& run) {
  FlagValues& flags = run.flags();
  if (config::trains_alone(flags) && flags.has("total-steps")) {
    const std::int64_t total = flags.integer("total-steps");
    run.set("local-steps", std::to_string(std::min(total, flags.integer("local-steps", total))));
    flags.forget("total-steps");
    run.notes.emplace_back("--total-steps counts optimizer steps, because this run has no merges");
  }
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
Checked resize_run(const RunRecord& before, const FlagValues& given, Draft& run) {
  FlagValues& flags = run.flags();
  const auto islands = static_cast<std::int64_t>(parse_fleet(flags.text("gpu")).fleet.started());
  if (islands == std::ssize(before.islands) || config::is_rl(flags)) {
    return Unit{};
  }
  if (const std::string why = why_not_resizable(before); !why.empty()) {
    return fail(keeps_islands(before, strf("the run has {}, and the new fleet has {}; {}",
                                           before.islands.size(), islands, why)));
  }
  run.resized = true;
  config::set_exchange(flags, config::exchange_of(flags));  // It was typed for another fleet.
  const bool alone = islands == 1 && has_built_in_backend(before) && would_train_alone(flags);
  config::set_exchange(flags, alone ? ExchangeMode::kNone : ExchangeMode::kGradients);
  run.notes.push_back(
      strf("islands: {} -> {}, with --exchange {}; the batch, optimizer state, schedule and "
           "position in the data stay",
           before.islands.size(), islands, flags.text("exchange")));
  for (const FlagName flag : FlagNames{"quorum", "start-quorum", "min-islands"}) {
    if (flags.integer(flag) > islands && !is_typed(given, flag)) {
      run.notes.push_back(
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
    run.set("snapshot-store", (store / strf("resumed-{}", before.resumed + 1)).string());
    run.notes.push_back("snapshots now go to " + flags.text("snapshot-store"));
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

// The codec of gradients follows the links, which are others on other machines.
bool gets_new_codec(const Draft& run) {
  return config::has_one_optimizer(run.flags()) && is_typed(run.given, "gpu") &&
         chooses_gradient_codec(run.flags()) &&
         (run.facts.stored->record.trainer_seats() > 1 || run.resized);
}

std::vector<FlagError> conflicts_of(const FlagValues& flags, bool with_fleet) {
  // A branch has been given --resume-from, which excludes that flag.
  const FlagValues own = flags.given("resume-from") || !flags.has("resume-from")
                             ? flags
                             : without_flags(flags, {"branch-from"});
  const std::size_t islands = parse_fleet(own.text("gpu")).fleet.started();
  const Checked found =
      with_fleet ? fail_if_any({island_refusals(own), launch_conflicts(own, islands)})
                 : fail_if_any({config::kind_conflicts(config::kLaunch, own), rl_conflicts(own)});
  return found ? std::vector<FlagError>() : found.error().errors;
}

}  // namespace

bool any_limit(const FlagValues& given) {
  return std::any_of(given.all().begin(), given.all().end(), [](const auto& entry) {
    return entry.second.origin == "argv" && is_limit(entry.first);
  });
}

bool any_change(const FlagValues& given) {
  return std::ranges::any_of(given.all(), [&](const auto& entry) {
    const std::string& flag = entry.first;
    return is_typed(given, FlagName::unchecked(flag)) && flag != "control-store" &&
           flag != "output" &&
           (is_place_flag(flag) || is_code_flag(flag) || is_fleet_flag(flag) ||
            is_version_flag(flag));
  });
}

std::vector<FlagError> flags_that_are_recorded(const FlagValues& given) {
  static constexpr std::string_view kAllowed[] = {"resume-run", "dry-run",  "yes",
                                                  "o",          "max-cost", "max-hours"};
  std::vector<FlagError> out;
  for (const auto& [name, setting] : given.all()) {
    if (setting.origin == "argv" && !is_limit(name) && !is_place_flag(name) &&
        !is_code_flag(name) && !is_fleet_flag(name) && !is_version_flag(name) &&
        std::ranges::count(kAllowed, name) == 0) {
      out.push_back(flag_error(
          ErrorCode::kConflict, "--" + name, strf("--{} and --resume-run exclude each other", name),
          "a resumed run keeps its training flags; its limits, its machines, and the places of its "
          "model, data and output can change",
          {"remove the flag, or start a new run without --resume-run"}));
    }
  }
  return out;
}

FlagError keeps_islands(const RunRecord& before, std::string why) {
  Notes hints = {"name as many islands as before"};
  hints.push_back(
      strf("or start a new run from its weights: yeto export {} --out DIR, then yeto launch {} DIR",
           before.name, before.flags.text("tuning") == "full" ? "--model" : "--branch-from"));
  return flag_error(ErrorCode::kConflict, "--gpu", "this run must keep its number of islands",
                    std::move(why), std::move(hints));
}

void take_changes(Draft& run) {
  const FlagValues& given = run.given;
  FlagValues& flags = run.flags();
  run.record.link_check.reset();  // It was made for the first machines and limits.
  take_places(run);
  take_limits(given, flags);
  const auto is_new = [&](FlagName flag) { return is_typed(given, flag) && is_fleet_flag(flag); };
  run.fleet_changed = std::ranges::any_of(
      given.all(), [&](const auto& entry) { return is_new(FlagName::unchecked(entry.first)); });
  if (!run.fleet_changed) {
    return;
  }
  for (const config::FlagSpec& spec : config::flag_table()) {
    if ((spec.verbs & config::kLaunch) != 0 &&
        (is_new(spec.name) || is_replaced(spec, given, run.facts.stored->record.flags))) {
      copy_flag(spec.name, given, flags);
    }
  }
  reopen_rl_choices(given, flags);
}

Checked reopen_fleet(Draft& run) {
  run.record.resumed += 1;
  convert_total_steps(run);
  if (!run.fleet_changed) {
    return Unit{};
  }
  YETO_TRY(resize_run(run.facts.stored->record, run.given, run));
  if (gets_new_codec(run)) {
    copy_flag("wire-dtype", run.given, run.flags());
  }
  // It tells the planner that the run has begun, and is not recorded.
  copy_flag("resume-run", run.given, run.flags());
  return Unit{};
}

Checked keep_training(const FlagValues& before, Draft& run) {
  const bool new_codec = gets_new_codec(run);
  for (const config::FlagSpec& spec : config::flag_table()) {
    if ((spec.verbs & config::kLaunch) != 0 && !is_fleet_flag(spec.name) &&
        !(new_codec && spec.name == std::string_view("wire-dtype")) &&
        (spec.role == config::Role::kContract || spec.affects > config::Affects::kRounding)) {
      copy_flag(spec.name, before, run.flags());
    }
  }
  return check_same_islands(run.facts.stored->record, run.record);
}

Checked refuse_conflicts(Draft& run) {
  std::vector<FlagError> errors = conflicts_of(run.flags(), run.is_placed_anew());
  for (const FlagError& old :
       run.is_new() ? std::vector<FlagError>()
                    : conflicts_of(run.facts.stored->record.flags, run.fleet_changed)) {
    if (std::erase_if(errors, [&](const FlagError& one) { return one.what == old.what; }) > 0) {
      run.notes.push_back("a new run would be refused: " + old.what);
    }
  }
  return fail_if_any({errors});
}

}  // namespace yeto::fleet
