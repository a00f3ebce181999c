// SPDX-License-Identifier: Apache-2.0
// `yeto launch --resume-run NAME`. A run that is over continues in its folder, wherever that is
// now, from the syncer's checkpoint and the islands' snapshots. A run whose controller is gone gets
// a new one, and one whose delivery has failed is delivered again.
#include <algorithm>
#include <cstdlib>
#include <filesystem>
#include <utility>

#include "yeto/artifact/send.h"
#include "yeto/config/shared_rules.h"
#include "yeto/fleet/control/control_store.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/control/head_loss.h"
#include "yeto/fleet/control/job_files.h"
#include "yeto/fleet/control/rescued.h"
#include "yeto/fleet/control/stored_checkpoint.h"
#include "yeto/fleet/control/stored_cuts.h"
#include "yeto/fleet/ops/follow/follow.h"
#include "yeto/fleet/ops/launch/launch_steps.h"
#include "yeto/fleet/ops/offline.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/rent/ledger.h"
#include "yeto/fleet/run/delivery.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/spec/rl_rules.h"

namespace yeto::fleet::ops {
namespace {

namespace fs = std::filesystem;

FlagError cannot_resume(std::string what, std::string why, Notes hints,
                        ErrorCode code = ErrorCode::kConflict) {
  return flag_error(code, "--resume-run", std::move(what), std::move(why), std::move(hints));
}

bool is_limit(std::string_view flag) {
  return config::find_flag(config::kLaunch, flag)->section == "limits";
}

bool is_version_flag(std::string_view flag) {
  return flag.starts_with("save-") || flag == "early-stop" || flag == "load-best-model-at-end";
}

bool any_limit(const FlagValues& given) {
  return std::any_of(given.all().begin(), given.all().end(), [](const auto& entry) {
    return entry.second.origin == "argv" && is_limit(entry.first);
  });
}

// The flags on the line, besides --output and the limits, that would change the run's record.
bool any_change(const FlagValues& given) {
  return std::ranges::any_of(given.all(), [&](const auto& entry) {
    const std::string& flag = entry.first;
    return is_typed(given, FlagName::unchecked(flag)) && flag != "control-store" &&
           flag != "output" &&
           (is_place_flag(flag) || is_code_flag(flag) || is_fleet_flag(flag) ||
            is_version_flag(flag));
  });
}

// Everything else stands in the run's record.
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

// What a run had reached when it ended; unknown figures are empty.
struct Reached {
  std::optional<sync::CoreState> state;  // of its checkpoint
  std::optional<std::int64_t> rounds, tokens;
  std::int64_t merged = 0;  // the syncer's last global step, in the checkpoint or not
  std::optional<double> epochs;
  std::vector<std::optional<std::int64_t>> steps;  // of each island's newest snapshot
};

// The newer of the checkpoints in the folder and in the store.
Result<CheckpointManifest> find_checkpoint(const RunLook& run, const RunRecord& record) {
  YETO_ASSIGN(CheckpointManifest here, local_checkpoint(run.paths));
  Result<CheckpointManifest> stored = stored_checkpoint(record);
  if (stored ? is_newer(*stored, here) : !here) {
    return stored;
  }
  for (const auto& file :
       here ? sync::checkpoint::files_of(*here) : std::vector<sync::checkpoint::FileEntry>()) {
    if (const fs::path path = run.paths.checkpoint() / file.name; size_of(path) != file.bytes) {
      return fail(ErrorCode::kDamaged, "a file of the checkpoint is missing or incomplete",
                  path.string(), "if this folder is a copy, stop the run and copy it again");
    }
  }
  return here;
}

Result<Reached> find_reached(const RunLook& run, const RunRecord& now) {
  Reached out;
  YETO_ASSIGN(CheckpointManifest manifest, find_checkpoint(run, now));
  const SyncerStatus status = read_syncer_status(run.paths.status_json()).value_or(SyncerStatus{});
  out.merged = status.weights_step(config::exchange_of(now.flags)).value_or(0);
  if (manifest) {
    out.state = std::move(manifest->state);
    out.rounds = static_cast<std::int64_t>(out.state->global_step);
    out.tokens = 0;
    for (const sync::SeatTokens& seat : out.state->seats) {
      *out.tokens += static_cast<std::int64_t>(seat.tokens);
    }
  }
  const RunRecord& record = *run.record;
  for (int seat = 0; seat < std::ssize(record.islands) && record.spec(seat).trains(); ++seat) {
    const std::int64_t step =
        std::max(store::newest_snapshot_step(cuts_folder(run.paths, seat)), stored_cut(now, seat));
    out.steps.push_back(step > 0 ? std::optional(step) : std::nullopt);
  }
  if (config::is_rl(record.flags)) {
    // The last cut of a remote trainer may be only in its --rl-checkpoint-store.
    const bool finished = run.state->state == RunState::kSucceeded;
    out.rounds.reset();
    for (int seat = 0; const auto& step : out.steps) {
      out.rounds =
          std::max(out.rounds, finished ? read_last_metrics(run.paths.metrics(seat++)).step : step);
    }
  }
  if (run.state->state == RunState::kSucceeded && record.flags.has("epochs")) {
    out.epochs = record.flags.number("epochs");
  }
  return out;
}

// Limits on the line take the place of the recorded ones, all together: the first that is reached
// ends a run, so one that is already reached must not stay.
std::vector<FlagError> take_limits(const FlagValues& given, const Reached& reached,
                                   FlagValues& flags) {
  std::vector<FlagError> out;
  const auto refuse_low = [&](FlagName flag, const auto& done) {
    if (given.given(flag) && done && given.number(flag) <= static_cast<double>(*done)) {
      out.push_back(flag_error(
          ErrorCode::kRange, strf("--{}", flag),
          strf("--{} {}: the run has already reached {}", flag, given.text(flag), *done),
          "limits count from the start of the run", {strf("use a value above {}", *done)}));
    }
  };
  if (!flags.given("max-cost")) {
    flags.forget("max-cost");  // The default is computed again.
  }
  refuse_low("total-steps", reached.rounds);
  refuse_low("tokens", reached.tokens);
  refuse_low("epochs", reached.epochs);
  refuse_low("local-steps", config::has_one_optimizer(flags)
                                ? reached.rounds
                                : *std::max_element(reached.steps.begin(), reached.steps.end()));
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
  return out;
}

// An island that trains alone has no merges, so the limit counts optimizer steps, as with
// gradients.
void convert_total_steps(Launch& launch) {
  FlagValues& flags = launch.record.flags;
  if (config::trains_alone(flags) && flags.has("total-steps")) {
    const std::int64_t total = flags.integer("total-steps");
    set_by_rule(flags, "local-steps",
                std::to_string(std::min(total, flags.integer("local-steps", total))));
    flags.forget("total-steps");
    launch.notes.emplace_back(
        "--total-steps counts optimizer steps, because this run has no merges");
  }
}

std::vector<FlagError> refuse_ended(const RunLook& run, const FlagValues& given,
                                    const Reached& reached) {
  if (run.record->flags.on("lockstep") && !config::exchanges_gradients(run.record->flags) &&
      reached.rounds.value_or(0) > 0) {
    return {cannot_resume(
        strf("run {} trained in lockstep", run.name),
        "a --lockstep run cannot be resumed after its first merge",
        {strf("start a new run; yeto export {} saves what this one has trained", run.name)})};
  }
  const bool has_snapshot = config::is_rl(run.record->flags)
                                ? reached.rounds > 0 && run.record->trainer_seats() == 1
                                : rescued_snapshot(run.paths, *run.record).has_value();
  if (!reached.state && !(run.far && has_snapshot) && reached.merged > 0 &&
      (run.far || run.moved)) {
    return {cannot_resume(strf("the checkpoint of run {} is not here", run.name),
                          strf("the run had made {} merges, and {} has no checkpoint",
                               reached.merged, run.paths.checkpoint().string()),
                          {run.far ? "it was lost with the head node: start a new run"
                                   : "copy the whole folder of the run"},
                          ErrorCode::kNotFound)};
  }
  if (run.state->state != RunState::kSucceeded || any_limit(given)) {
    return {};
  }
  return {cannot_resume(
      strf("run {} has already finished", run.name),
      strf("its result is in {}", run.state->artifact),
      {config::is_rl(run.record->flags)
           ? "set a higher limit: --total-steps or --epochs"
           : "set a higher limit: --total-steps, --epochs, --tokens or --local-steps"})};
}

// A folder that a moved run records is the original's, or one of another machine. Otherwise it
// holds what the run has delivered, or something else by now.
std::vector<FlagError> take_output(const FlagValues& given, Launch& launch,
                                   const Registry& registry) {
  RunRecord& record = launch.record;
  const std::string output = given.given("output") ? given.text("output") : record.output;
  if (output != record.output && !given.on("hf-replace")) {
    record.flags.forget("hf-replace");  // It was given for another repository.
  }
  if (Place(output).is_hub()) {
    record.flags.set("output", {output, output, "argv"});
    record.output = output;
    const Status free = is_kept_offline() ? Status()
                                          : artifact::check_remote(
                                                output, send_options(record.flags), record.run_id);
    return free ? std::vector<FlagError>()
                : std::vector{value_error("output", output, free.error())};
  }
  FlagValues places;
  if (given.given("output")) {
    places.set("output", *given.find("output"));
  } else if (record.output.empty() || record.uploads_result()) {
    return {};  // Sending replaces only what is of this run.
  } else if (launch.moved) {
    launch.notes.push_back(
        strf("the run was moved, so its result stays in its folder and does not go to {}; "
             "--output names another place",
             record.output));
    record.flags.forget("output");
    record.output.clear();
    return {};
  } else {
    places.set("output", {record.output, record.output, "argv"});
  }
  const std::vector<FlagError> errors = check_places(places, registry);
  record.flags.set("output", *places.find("output"));
  record.output = places.text("output");
  return is_own_delivery(launch.paths, record.output) ? std::vector<FlagError>() : errors;
}

// Places on the line replace the recorded ones.
void take_places(const FlagValues& given, const RunPaths& paths, RunRecord& record) {
  FlagValues& flags = record.flags;
  for (const FlagName flag : FlagNames{"model", "data"}) {
    if (is_typed(given, flag)) {
      flags.forget(FlagName::unchecked(strf("{}-revision", flag)));
    }
  }
  for (const auto& [flag, setting] : given.all()) {
    if (is_typed(given, FlagName::unchecked(flag)) && is_place_flag(flag) && flag != "output") {
      flags.set(FlagName::unchecked(flag), setting);
    }
  }
  if (is_typed(given, "control-store")) {
    flags.set("control-store", {control_store_of(given), "", "argv"});
  }
  if (flags.has("resume-from")) {
    set_by_rule(flags, "resume-from", paths.parent().string());
  }
}

void copy_checkpoints_to_store(RunRecord& record) {
  if (record.flags.has("control-store") && !record.flags.given("checkpoint-copy")) {
    set_by_rule(record.flags, "checkpoint-copy", checkpoint_url(record));
  }
}

// The name may be held by a newer run, by what is left of this one, or by the original of a copy.
std::vector<FlagError> refuse_busy_name(const std::string& name, const Registry& registry) {
  std::optional<FlagError> busy = busy_name(registry, name);
  if (!busy) {
    return {};
  }
  busy->flag = "--resume-run";
  busy->hints.resize(1);
  return {*busy};
}

// The store must not know more of the run than the folder, and gives it what the run started from.
Status check_store(const RunLook& run, const RunRecord& record) {
  YETO_ASSIGN(const auto store, ControlStore::of(run.paths, record));
  if (store) {
    const std::string place = record.flags.text("control-store");
    YETO_TRY(check_name(place, record.name));
    YETO_ASSIGN(const bool ahead, store->is_ahead());
    // A folder that has followed the store has its journal, but keeps its own record.
    YETO_ASSIGN(const std::vector<JournalEntry> entries, read_journal(run.paths.journal()));
    const auto before = split_where_resumed(entries).before;
    if (ahead || (!before.empty() && std::atoi(before.back().what.c_str()) > record.resumed)) {
      return fail(ErrorCode::kConflict,
                  strf("run {} has continued elsewhere, and this folder is out of date", run.name),
                  run.paths.root.string(),
                  strf("move the folder away, then: yeto launch --resume-run {} --control-store {}",
                       run.name, place));
    }
    YETO_TRY(store->pull_start_files());
  }
  if (record.flags.has("resume-from") && files_in(run.paths.root, run.paths.parent()).empty()) {
    return fail(ErrorCode::kNotFound,
                "the adapter or snapshot that the run started from is missing",
                run.paths.parent().string(), "copy the whole folder of the run");
  }
  return Unit{};
}

// Two copies of a run would take each other's machines for leftovers, and terminate them. Only a
// head is left over on purpose, and is not needed once the store has its checkpoint.
Checked check_no_machines(const RunLook& run, const Reached& reached, Launch& launch,
                          const Context& context) {
  const bool stored =
      run.record->flags.has("control-store") &&
      (reached.state ? std::cmp_greater_equal(reached.state->global_step, reached.merged)
                     : reached.merged == 0);
  for (const Machine& machine : machines_of_run(*run.record, launch.record, context)) {
    const MachineName name = MachineName::parse(machine.name).value_or(MachineName{});
    if (name.seat != kHeadSeat || !stored) {
      return fail(
          cannot_resume(strf("run {} still has the machine {}", run.name, machine.name),
                        "another copy of the run may be using it",
                        {"stop that copy first",
                         strf("or, if there is none: yeto sweep --terminate --run {}", name.run)},
                        ErrorCode::kNameTaken));
    }
    launch.old_heads.push_back(machine);
  }
  return Unit{};
}

std::vector<std::string> notes_of(Reached reached, const RunRecord& record) {
  const FlagValues& flags = record.flags;
  for (std::size_t seat = 0; seat < reached.steps.size(); ++seat) {
    if (record.offers.contains(static_cast<int>(seat)) && !config::is_rl(flags)) {
      reached.steps[seat].reset();  // A node does not get the snapshots in this folder.
    }
  }
  if (config::is_rl(flags)) {
    std::vector<std::string> out;
    for (const auto& step : reached.steps) {
      const bool alone = reached.steps.size() == 1;
      out.push_back((alone ? "" : strf("island {}: ", out.size())) +
                    (step                          ? strf("resuming after round {}", *step)
                     : flags.has("snapshot-store") ? "resuming from the checkpoint store"
                     : alone ? "the trainer has no snapshot: it starts at round 0"
                             : "it has no snapshot, and starts from the merged weights"));
    }
    return out;
  }
  if (!reached.state) {
    return {"the run has no checkpoint, so it starts from the beginning"};
  }
  if (config::has_one_optimizer(flags)) {
    return {strf("resuming from the checkpoint of step {}, after {} tokens", *reached.rounds,
                 *reached.tokens)};
  }
  std::vector<std::string> out = {
      strf("resuming after {} merges and {} tokens", *reached.rounds, *reached.tokens)};
  for (std::size_t seat = 0; seat < reached.steps.size(); ++seat) {
    if (keeps_job_snapshots(record) && record.islands.at(seat).is_slurm()) {
      out.push_back(
          strf("island {} keeps its optimizer state if its snapshot is on the cluster, "
               "where it stays until yeto down",
               seat));
    } else if (!reached.steps[seat] && !flags.has("snapshot-store")) {
      out.push_back(strf("island {} has no snapshot: its optimizer state is reset", seat));
    }
  }
  return out;
}

// Refuses a run whose head node has not ended, if this machine cannot give it another.
Status check_remote_run(const RunLook& run) {
  if (!run.controller_alive && !has_keys(run.paths, *run.record)) {
    return fail(
        ErrorCode::kPermission, "the keys of the run are not on this machine",
        run.paths.security().string(),
        strf("resume it where it was launched; or end it with yeto down {}, and then resume "
             "it here",
             run.name));
  }
  if (run.controller_alive || !run.record->flags.has("control-store")) {
    return Unit{};
  }
  // A store that cannot be reached does not show that the controller's lease has expired.
  YETO_TRY(find_in_store(run.record->flags.text("control-store"), run.name));
  return Unit{};
}

// The follower is replacing the head, or has just done so. --resume-run must not fail for having
// come second.
bool head_was_just_lost(const RunLook& run) {
  constexpr double kRecentS = 3600;
  if (!run.far || has_ended(run.paths)) {
    return false;
  }
  const std::vector<JournalEntry> replacements = head_replacements(run.paths);
  return read_head_finding(run.paths).value_or(HeadFinding{}).has_stopped() ||
         (!replacements.empty() && wall_now() - replacements.back().ts < kRecentS);
}

// A run that is not over can only get a new controller, and only if its own is gone.
Checked check_take_over(const RunLook& run, const FlagValues& given) {
  if (run.phase_text() != "CONTROL_LOST" && !head_was_just_lost(run) &&
      run.controller_queue.empty()) {
    const bool leftovers = run.state && run.state->state == RunState::kTeardownIncomplete;
    return fail(cannot_resume(
        leftovers ? strf("processes of run {} are still alive", run.name)
                  : strf("run {} is not over", run.name),
        strf("it is {} {}", run.state_text(), run.phase_text()),
        {strf("follow it: yeto status {} --watch", run.name),
         strf("or end it first: yeto {} {}", leftovers ? "down" : "stop-run", run.name)},
        leftovers ? ErrorCode::kTeardown : ErrorCode::kNameTaken));
  }
  if (any_limit(given) || given.given("output") || given.given("max-cost") ||
      given.given("max-hours") || any_change(given)) {
    return fail(
        cannot_resume(strf("run {} is not over, so its settings cannot change", run.name),
                      "its controller is gone, but the syncer and islands may still be training",
                      {strf("restart only the controller: yeto launch --resume-run {}", run.name),
                       strf("or end it first: yeto down {}", run.name)}));
  }
  return Unit{};
}

Checked prepare_ended(const RunLook& run, const FlagValues& given, Launch& launch,
                      const Context& context) {
  RunRecord& record = launch.record;
  if (discards_checkpoint(record, *run.state)) {
    const std::string& result = run.state->artifact;
    const bool is_in_bucket = Place(result).is_remote() && !Place(result).is_hub();
    return fail(cannot_resume(
        strf("run {} has no checkpoint to resume from", run.name),
        strf("it was started with --discard-checkpoint, so only its result is kept, in {}", result),
        {strf("{}train on from that result with a new optimizer: yeto launch {} {} ...",
              is_in_bucket ? "download it, and " : "",
              record.flags.text("tuning") == "full" ? "--model" : "--branch-from",
              is_in_bucket ? "FOLDER" : result)},
        ErrorCode::kNotFound));
  }
  record.link_check.reset();  // It was made for the first machines and limits.
  take_places(given, run.paths, record);
  copy_checkpoints_to_store(record);
  YETO_TRY(check_store(run, record));
  if (run.state->state != RunState::kSucceeded && !launch.moved && !given.on("dry-run")) {
    // A place may have been unreachable when the run ended.
    YETO_ASSIGN(launch.notes, fetch_rescued(run.paths, *run.record));
  }
  YETO_ASSIGN(const Reached reached, find_reached(run, record));
  // After the last sweep, and without a new limit, only the delivery is left to do.
  const bool undelivered = run.state->exit == error_exit_code(ErrorCode::kDelivery);
  const bool only_delivery = reached.state && reached.state->final && !any_limit(given) &&
                             (reached.state->finish_reason.empty() || undelivered);
  YETO_TRY(
      fail_if_any({refuse_ended(run, given, reached), take_limits(given, reached, record.flags),
                   find_inputs(given, record.flags, context.registry),
                   take_output(given, launch, context.registry),
                   refuse_busy_name(record.name, context.registry)}));
  convert_total_steps(launch);
  YETO_TRY(change_fleet(given, launch, context));
  if (launch.resized && rescued_snapshot(run.paths, *run.record)) {
    return fail(cannot_resume(strf("run {} must first resume on one island", run.name),
                              "its newest state is a snapshot that its island has rescued",
                              {"yeto launch --resume-run " + run.name}));
  }
  copy_checkpoints_to_store(record);  // A rented head may have been given a store.
  YETO_TRY(fail_if_any(
      {config::kind_conflicts(config::kLaunch, record.flags), rl_conflicts(record.flags)}));
  YETO_TRY(check_no_machines(run, reached, launch, context));
  record.ended_term = reached.state && !only_delivery ? reached.state->term : 0;
  record.resumed += 1;
  if (run.far) {  // The journal has the islands and the traffic.
    YETO_ASSIGN(const std::vector<JournalEntry> entries, read_journal(run.paths.journal()));
    record.earlier_heads_usd =
        std::max(0.0, run.state->spent_usd - Ledger(entries).spent_usd(from_seconds(wall_now())));
  }
  record.version = context.version;
  if (run.far || record.has_head()) {  // A record from a store does not choose what is started.
    YETO_ASSIGN(record.programs, own_programs());
  }
  YETO_TRY(use_own_programs(record.programs));
  if (rescued_snapshot(run.paths, *run.record)) {
    launch.notes.push_back(strf("resuming from the island's rescued snapshot of step {}",
                                reached.steps.front().value_or(0)));
  } else {
    std::ranges::move(notes_of(reached, record), std::back_inserter(launch.notes));
  }
  YETO_TRY(check_same_inputs(given, *run.record, reached.state ? &*reached.state : nullptr, launch,
                             context));
  const Checked has_limit = settle_cost_limit(launch, run.state->spent_usd);
  YETO_TRY(only_delivery ? Unit{} : has_limit);
  const bool finished = run.state->state == RunState::kSucceeded;
  if (finished || config::has_one_optimizer(record.flags)) {
    note_rate_change(*run.record,
                     finished ? std::nullopt : std::optional(reached.rounds.value_or(0)), launch);
  }
  return check_same_batch(*run.record, launch);
}

bool awaits_delivery(const RunLook& run, const FlagValues& given) {
  const bool undelivered =
      run.state->artifact.empty() || run.state->exit == error_exit_code(ErrorCode::kDelivery);
  return run.is_over() && undelivered && !any_limit(given) &&
         verify_artifact(run.paths.artifacts());
}

}  // namespace

Outcome<Launch> prepare_resume(const config::ParsedLine& line, const Context& context) {
  const FlagValues& given = line.values;
  YETO_TRY(fail_if_any({line.errors, flags_that_are_recorded(given)}));
  Launch launch;
  const std::string name = given.text("resume-run");
  Result<RunPaths> found = context.registry.find(name);
  if (name.find('/') == name.npos && (!found || is_typed(given, "control-store"))) {
    found = find_run(name, given, context.registry);
  }
  YETO_ASSIGN(launch.paths, std::move(found));
  YETO_TRY(refuse_mirror(launch.paths));
  YETO_TRY(await_liveness(launch.paths, context));
  refresh_run(launch.paths, context, true);
  YETO_ASSIGN(launch.record, read_run_record(launch.paths));
  launch.check = parse_learner_check(launch.record.check_json);
  RunLook run = glance_at(launch.paths);
  run.record = launch.record;
  std::error_code problem;
  launch.moved =
      run.moved || !fs::exists(run.far ? run.paths.run_token() : run.paths.security(), problem);
  YETO_TRY(check_not_shared(run));
  if (run.state && awaits_delivery(run, given)) {
    launch.kind = Launch::Kind::kDeliver;
    take_places(given, run.paths, launch.record);
    YETO_TRY(fail_if_any({take_output(given, launch, context.registry)}));
  } else if (run.is_over() ||
             (run.state && launch.moved && !run.far)) {  // A copy has no processes.
    launch.kind = Launch::Kind::kResume;
    YETO_TRY(prepare_ended(run, given, launch, context));
  } else {
    launch.kind = Launch::Kind::kTakeOver;
    YETO_TRY(run.far ? check_remote_run(run) : Unit{});
    YETO_TRY(check_take_over(run, given));
    launch.notes = {run.controller_queue.empty() ? "its controller was gone and has been replaced"
                                                 : "its controller's job is submitted already"};
  }
  return launch;
}

}  // namespace yeto::fleet::ops
