// SPDX-License-Identifier: Apache-2.0
// `yeto launch --resume-run NAME`. A run that is over continues in its folder, from the syncer's
// checkpoint and the islands' snapshots. A run whose controller is gone gets a new one.
#include <algorithm>
#include <cstdlib>
#include <filesystem>

#include "yeto/artifact/send.h"
#include "yeto/fleet/control/control_store.h"
#include "yeto/fleet/ops/follow.h"
#include "yeto/fleet/ops/launch_steps.h"
#include "yeto/fleet/run/delivery.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/spec/rl_rules.h"
#include "yeto/store/object_store.h"
#include "yeto/sync/jobs/checkpoint.h"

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

bool any_limit(const FlagValues& given) {
  return std::any_of(given.all().begin(), given.all().end(), [](const auto& entry) {
    return entry.second.origin == "argv" && is_limit(entry.first);
  });
}

// Everything else stands in the run's record.
std::vector<FlagError> flags_that_are_recorded(const FlagValues& given) {
  static constexpr std::string_view kAllowed[] = {"resume-run", "output",   "dry-run",  "yes",
                                                  "o",          "max-cost", "max-hours"};
  std::vector<FlagError> out;
  for (const auto& [name, setting] : given.all()) {
    if (setting.origin == "argv" && !is_limit(name) && std::ranges::count(kAllowed, name) == 0) {
      out.push_back(flag_error(
          ErrorCode::kConflict, "--" + name, strf("--{} and --resume-run exclude each other", name),
          "a resumed run keeps its recorded flags; only its limits and --output can change",
          {"remove the flag, or start a new run without --resume-run"}));
    }
  }
  return out;
}

// What a run had reached when it ended; unknown figures are empty.
struct Reached {
  std::optional<sync::CoreState> state;  // of its checkpoint
  std::optional<std::int64_t> rounds, tokens;
  std::optional<double> epochs;
  std::vector<std::optional<std::int64_t>> steps;  // of each island's newest snapshot
};

std::optional<std::int64_t> newest_snapshot(const fs::path& island) {
  constexpr std::string_view kPrefix = "step-";
  std::optional<std::int64_t> out;
  std::error_code problem;
  for (const fs::directory_entry& entry : fs::directory_iterator(island / "snapshots", problem)) {
    const std::string name = entry.path().filename().string();
    if (name.starts_with(kPrefix) && name.find('.') == name.npos) {
      out = std::max(out, std::optional<std::int64_t>(std::atoll(name.c_str() + kPrefix.size())));
    }
  }
  return out;
}

Result<Reached> find_reached(const RunLook& run) {
  Reached out;
  YETO_ASSIGN(const auto folder, store::LocalFolder::open(run.paths.checkpoint()));
  YETO_ASSIGN(auto manifest, sync::checkpoint::read_manifest(*folder));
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
    out.steps.push_back(newest_snapshot(run.paths.island(seat)));
  }
  if (config::is_rl(record.flags)) {
    // The snapshots of a remote trainer are not here, but its metrics are.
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
  const auto refuse_low = [&](const char* flag, const auto& done) {
    if (given.given(flag) && done && given.number(flag) <= static_cast<double>(*done)) {
      out.push_back(flag_error(
          ErrorCode::kRange, strf("--{}", flag),
          strf("--{} {}: the run has already reached {}", flag, given.text(flag), *done),
          "limits count from the start of the run", {strf("use a value above {}", *done)}));
    }
  };
  refuse_low("total-steps", reached.rounds);
  refuse_low("tokens", reached.tokens);
  refuse_low("epochs", reached.epochs);
  refuse_low("local-steps", *std::max_element(reached.steps.begin(), reached.steps.end()));
  for (const config::FlagSpec& spec : config::flag_table()) {
    const bool replaced =
        (spec.verbs & config::kLaunch) != 0 && spec.section == "limits" && any_limit(given);
    if (replaced) {
      flags.forget(spec.name);
    }
    if (given.given(spec.name) &&
        (replaced || spec.name == "max-cost" || spec.name == "max-hours")) {
      flags.set(spec.name, *given.find(spec.name));
    }
  }
  return out;
}

std::vector<FlagError> refuse_ended(const RunLook& run, const FlagValues& given,
                                    const Reached& reached) {
  if (run.record->flags.on("lockstep") && reached.rounds.value_or(0) > 0) {
    return {cannot_resume(
        strf("run {} trained in lockstep", run.name),
        "a --lockstep run cannot be resumed after its first merge",
        {strf("start a new run; yeto export {} saves what this one has trained", run.name)})};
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

// The controller would rent machines and stop the run again before they train.
std::vector<FlagError> refuse_spent_cost(const RunLook& run, const RunRecord& record) {
  const double least = run.state->spent_usd + reserve_usd(record);
  if (!record.flags.has("max-cost") || record.flags.number("max-cost") > least) {
    return {};
  }
  return {flag_error(ErrorCode::kRange, "--max-cost",
                     strf("--max-cost {}: the run has already cost {:.2f} $",
                          record.flags.text("max-cost"), run.state->spent_usd),
                     "the limit counts from the start of the run, with a reserve for the teardown",
                     {strf("set --max-cost above {:.2f}", least)})};
}

// Places may have gone since, and the output folder holds what the run has delivered, or something
// else by now.
std::vector<FlagError> check_recorded_places(const FlagValues& given, const RunPaths& paths,
                                             const Registry& registry, RunRecord& record) {
  FlagValues places = record.flags;
  if (given.given("output")) {
    places.set("output", *given.find("output"));
  } else if (artifact::is_remote(record.output) ||
             (!record.output.empty() && is_own_delivery(paths, record.output))) {
    places.forget("output");  // far away, sending itself replaces only what is of this run
  }
  std::vector<FlagError> errors = check_places(places, registry);
  for (FlagError& error : errors) {
    if (error.code == ErrorCode::kNameTaken) {  // by a newer run, or by what is left of this one
      error.flag = "--resume-run";
      error.hints.resize(1);
    } else if (error.flag != "--output") {
      error.hints = {"restore it at that path: a resumed run keeps its recorded paths"};
    }
  }
  if (given.given("output")) {
    record.flags.set("output", *places.find("output"));
    record.output = places.text("output");
  }
  return errors;
}

std::vector<std::string> notes_of(const Reached& reached, const FlagValues& flags) {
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
  std::vector<std::string> out = {
      strf("resuming after {} merges and {} tokens", *reached.rounds, *reached.tokens)};
  for (std::size_t seat = 0; seat < reached.steps.size(); ++seat) {
    if (!reached.steps[seat]) {
      out.push_back(strf("island {} has no snapshot: its optimizer state is reset", seat));
    }
  }
  return out;
}

// The islands would detect changed data too, but only after they have loaded the model.
Checked check_same_data(const LearnerCheck& before, const LearnerCheck& now) {
  for (const auto& [part, digest] : {std::pair("tokenizer", &LearnerCheck::tokenizer_digest),
                                     {"template", &LearnerCheck::template_digest},
                                     {"cache", &LearnerCheck::cache_digest}}) {
    if (!(before.*digest).empty() && before.*digest != now.*digest) {
      return fail(
          cannot_resume("the data, tokenizer or chat template has changed since the run started",
                        strf("digest of the {}: {} -> {}", part, before.*digest, now.*digest),
                        {"restore the original files, or start a new run"}));
    }
  }
  return Unit{};
}

// Refuses a run with a head node that cannot be resumed from this machine.
Status check_remote_run(const RunLook& run) {
  if (std::error_code problem; !fs::exists(run.paths.run_token(), problem)) {
    return fail(ErrorCode::kPermission, "the keys of the run are not on this machine",
                run.paths.security().string(),
                "resume it where it was launched, or copy its folder from there");
  }
  if (run.is_over()) {
    return fail(ErrorCode::kNotInBuild,
                "resuming a run that ended on a head node is not in this build", "",
                "start a new run from its result with --branch-from ADAPTER");
  }
  if (run.controller_alive) {
    return Unit{};
  }
  if (!run.record->flags.has("control-store")) {
    return fail(ErrorCode::kConflict,
                "the run has no --control-store, so its checkpoint exists only on its head node",
                "", strf("restart the head node, or end the run: yeto down {}", run.name));
  }
  // A store that cannot be reached does not show that the controller's lease has expired.
  YETO_TRY(find_in_store(run.record->flags.text("control-store"), run.name));
  return Unit{};
}

// A run that is not over can only get a new controller, and only if its own is gone.
Checked check_take_over(const RunLook& run, const FlagValues& given) {
  if (run.phase_text() != "CONTROL_LOST") {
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
      given.given("max-hours")) {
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
  YETO_ASSIGN(const Reached reached, find_reached(run));
  // After the last sweep, and without a new limit, only the delivery is left to do.
  const bool only_delivery = reached.state && reached.state->final &&
                             reached.state->finish_reason.empty() && !any_limit(given);
  YETO_TRY(
      fail_if_any({refuse_ended(run, given, reached), take_limits(given, reached, record.flags),
                   only_delivery ? std::vector<FlagError>() : refuse_spent_cost(run, record),
                   check_recorded_places(given, run.paths, context.registry, record)}));
  YETO_TRY(fail_if_any({rl_conflicts(record.flags)}));  // A new limit may be one of SFT.
  record.ended_term = reached.state && !only_delivery ? reached.state->term : 0;
  record.resumed += 1;
  const LearnerCheck before = launch.check;
  YETO_TRY(run_learner_check(launch, context));
  launch.notes = notes_of(reached, record.flags);
  return check_same_data(before, launch.check);
}

}  // namespace

Outcome<Launch> prepare_resume(const config::ParsedLine& line, const Context& context) {
  const FlagValues& given = line.values;
  YETO_TRY(fail_if_any({line.errors, flags_that_are_recorded(given)}));
  Launch launch;
  YETO_ASSIGN(launch.paths, context.registry.find(given.text("resume-run")));
  refresh_run(launch.paths, context, true);
  YETO_ASSIGN(launch.record, read_run_record(launch.paths));
  launch.check = parse_learner_check(launch.record.check_json);
  RunLook run = glance_at(launch.paths);
  run.record = launch.record;
  YETO_TRY(run.far ? check_remote_run(run) : Unit{});
  if (run.is_over()) {
    launch.kind = Launch::Kind::kResume;
    YETO_TRY(prepare_ended(run, given, launch, context));
  } else {
    launch.kind = Launch::Kind::kTakeOver;
    YETO_TRY(check_take_over(run, given));
    launch.notes = {"its controller was gone and has been replaced"};
  }
  return launch;
}

Status reopen_run(const Launch& launch, const Registry& registry) {
  YETO_ASSIGN(StoredState state, read_state(launch.paths));
  state.state = RunState::kPending;
  state.phase = run_phase_name(RunPhase::kSubmitted);
  state.exit.reset();
  state.error.clear();
  state.artifact.clear();
  state.islands.clear();
  YETO_TRY(write_resumed_record(launch.paths, launch.record));
  YETO_TRY(registry.link_newest(launch.record.name, launch.paths));
  return write_next_state(launch.paths, state);
}

}  // namespace yeto::fleet::ops
