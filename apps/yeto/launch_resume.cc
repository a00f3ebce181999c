// SPDX-License-Identifier: Apache-2.0
// `yeto launch --resume-run NAME`: a run that is over goes on in its own folder, under its run id,
// from the syncer's checkpoint and the islands' snapshots. One whose controller is gone gets
// another.
#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <filesystem>

#include "cli.h"
#include "launch.h"
#include "yeto/artifact/send.h"
#include "yeto/base/clock.h"
#include "yeto/base/format.h"
#include "yeto/fleet/control/control_store.h"
#include "yeto/fleet/providers/process.h"
#include "yeto/fleet/run/delivery.h"
#include "yeto/store/object_store.h"
#include "yeto/sync/jobs/checkpoint.h"

namespace yeto::apps {
namespace {

namespace fs = std::filesystem;
using fleet::FlagError;
using fleet::FlagValues;
using fleet::RunState;

constexpr const char* kFlag = "--resume-run";

FlagError refusal(ErrorCode code, std::string flag, std::string what, std::string why,
                  std::vector<std::string> hints) {
  FlagError error;
  error.code = code;
  error.flag = std::move(flag);
  error.what = std::move(what);
  error.why = std::move(why);
  error.hints = std::move(hints);
  return error;
}

bool is_limit(std::string_view flag) {
  return fleet::find_flag(fleet::kLaunch, flag)->section == "limits";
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
    const bool allowed = is_limit(name) || std::find(std::begin(kAllowed), std::end(kAllowed),
                                                     name) != std::end(kAllowed);
    if (setting.origin == "argv" && !allowed) {
      out.push_back(
          refusal(ErrorCode::kConflict, strf("--{}", name),
                  strf("--{} and {} exclude each other", name, kFlag),
                  "a run goes on as it was recorded; only its limits and --output may change",
                  {"leave it out, or begin a new run without --resume-run"}));
    }
  }
  return out;
}

// What a run had reached when it ended; unknown figures are empty.
struct Reached {
  std::optional<sync::CoreState> state;  // of its checkpoint
  std::optional<std::int64_t> rounds, tokens, epochs;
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
    std::uint64_t tokens = 0;
    for (const sync::SeatTokens& seat : out.state->seats) {
      tokens += seat.tokens;
    }
    out.tokens = static_cast<std::int64_t>(tokens);
  }
  const fleet::RunRecord& record = *run.record;
  for (std::size_t seat = 0; seat < record.islands.size(); ++seat) {
    out.steps.push_back(newest_snapshot(run.paths.island(static_cast<int>(seat))));
  }
  if (run.state->state == RunState::kSucceeded && record.flags.has("epochs")) {
    out.epochs = record.flags.integer("epochs");
  }
  return out;
}

// Limits on the line take the place of the recorded ones, all together: the first that is reached
// ends a run, so one that is already reached must not stay.
std::vector<FlagError> take_limits(const FlagValues& given, const Reached& reached,
                                   FlagValues& flags) {
  std::vector<FlagError> out;
  const auto refuse_low = [&](const char* flag, const std::optional<std::int64_t>& done) {
    if (given.given(flag) && done && given.integer(flag) <= *done) {
      out.push_back(refusal(
          ErrorCode::kRange, strf("--{}", flag),
          strf("--{} {}: the run has made {} already", flag, given.text(flag), *done),
          "limits count from the beginning of the run", {strf("give more than {}", *done)}));
    }
  };
  refuse_low("total-steps", reached.rounds);
  refuse_low("tokens", reached.tokens);
  refuse_low("epochs", reached.epochs);
  refuse_low("local-steps", *std::max_element(reached.steps.begin(), reached.steps.end()));
  for (const char* flag : {"max-cost", "max-hours"}) {
    if (given.given(flag)) {
      flags.set(flag, *given.find(flag));
    }
  }
  if (any_limit(given)) {
    for (const fleet::FlagSpec& spec : fleet::flag_table()) {
      if ((spec.verbs & fleet::kLaunch) != 0 && spec.section == "limits") {
        flags.forget(spec.name);
        if (given.given(spec.name)) {
          flags.set(spec.name, *given.find(spec.name));
        }
      }
    }
  }
  return out;
}

std::vector<FlagError> refuse_ended(const RunLook& run, const FlagValues& given,
                                    const Reached& reached) {
  if (run.record->flags.on("lockstep") && reached.rounds.value_or(0) > 0) {
    return {refusal(ErrorCode::kConflict, kFlag, strf("run {} trained in lockstep", run.name),
                    "islands of such a run begin together or not at all",
                    {"begin a new run; its result so far is in the run's checkpoint"})};
  }
  if (run.state->state != RunState::kSucceeded || any_limit(given)) {
    return {};
  }
  return {refusal(ErrorCode::kConflict, kFlag, strf("run {} has reached its end", run.name),
                  strf("its result is in {}", run.state->artifact),
                  {"give a higher limit: --total-steps, --epochs, --tokens or --local-steps"})};
}

// Places may have gone since, and the output folder holds what the run has delivered, or something
// else by now.
std::vector<FlagError> check_recorded_places(const FlagValues& given, const fleet::RunPaths& paths,
                                             const fleet::Registry& registry,
                                             fleet::RunRecord& record) {
  FlagValues places = record.flags;
  if (given.given("output")) {
    places.set("output", *given.find("output"));
  } else if (artifact::is_remote(record.output) ||
             (!record.output.empty() && fleet::is_own_delivery(paths, record.output))) {
    places.forget("output");  // far away, sending itself replaces only what is of this run
  }
  std::vector<FlagError> errors = check_places(places, registry);
  for (FlagError& error : errors) {
    if (error.code == ErrorCode::kNameTaken) {  // by a newer run, or by what is left of this one
      error.flag = kFlag;
      error.hints.resize(1);
    }
  }
  if (given.given("output")) {
    record.flags.set("output", *places.find("output"));
    record.output = places.text("output");
  }
  return errors;
}

std::vector<std::string> notes_of(const Reached& reached) {
  if (!reached.state) {
    return {"the run had no checkpoint yet: it begins anew"};
  }
  std::vector<std::string> out = {
      strf("it goes on after {} merges and {} tokens", *reached.rounds, *reached.tokens)};
  for (std::size_t seat = 0; seat < reached.steps.size(); ++seat) {
    if (!reached.steps[seat]) {
      out.push_back(strf("island {} has no snapshot: its optimizer begins anew", seat));
    }
  }
  return out;
}

// Rows that have changed would be found by the islands too, but only once they are loaded.
std::optional<FlagError> refuse_other_rows(const std::string& before, const std::string& now) {
  for (const char* part : {"tokenizer", "template", "cache"}) {
    const std::string old = check_digest(before, part);
    const std::string fresh = check_digest(now, part);
    if (!old.empty() && old != fresh) {
      return refusal(ErrorCode::kConflict, kFlag,
                     "rows, tokenizer or template are not those that the run was begun with",
                     strf("digest of the {}: {} -> {}", part, old, fresh),
                     {"bring back what has changed since, or begin a new run"});
    }
  }
  return std::nullopt;
}

// Claims the name again and gives the run a record for what comes. From the state on it is not over
// any more: whoever finds it then only has to start a controller.
Status reopen(const fleet::Registry& registry, const RunLook& run, const fleet::RunRecord& record) {
  YETO_ASSIGN(const FileHandle lock, registry.lock_claims());
  if (const std::optional<FlagError> busy = busy_name(registry, record.name)) {
    return fail(busy->code, strf("{} ({})", busy->what, busy->why), "", busy->hints.front());
  }
  if (const std::optional<fleet::Claim> stale = registry.read_claim(record.name)) {
    YETO_TRY(registry.release(record.name, stale->run_id));
  }
  YETO_TRY(registry.claim(record.name, {record.run_id, run.paths.root.filename().string(),
                                        fleet::own_handle(), wall_now()}));
  fleet::StoredState state = *run.state;
  state.state = RunState::kPending;
  state.phase = fleet::run_phase_name(fleet::RunPhase::kSubmitted);
  state.exit.reset();
  state.error.clear();
  state.artifact.clear();
  state.islands.clear();
  state.updated_at = wall_now();
  state.seq += 1;
  Status written = fleet::write_resumed_record(run.paths, record);
  if (written) {
    written = registry.link_newest(record.name, run.paths);
  }
  if (written) {
    written = fleet::write_state(run.paths, state);
  }
  if (!written) {
    YETO_TRY(registry.release(record.name, record.run_id));
  }
  return written;
}

int show(const fleet::RunRecord& record, const fleet::RunPaths& paths,
         const std::vector<std::string>& notes, bool json) {
  if (json) {
    print_answer(launched_json(record, paths, notes));
  } else {
    print_started(record, paths, notes, "goes on");
  }
  return 0;
}

// Its processes may still train; a new controller finds them by the journal.
int take_over(const RunLook& run, const FlagValues& given, bool json) {
  if (any_limit(given) || given.given("output") || given.given("max-cost") ||
      given.given("max-hours")) {
    return report({refusal(ErrorCode::kConflict, kFlag,
                           strf("run {} is not over, so nothing of it can change", run.name),
                           "its controller is gone; syncer and islands may still train",
                           {strf("take it over as it is: yeto launch --resume-run {}", run.name),
                            strf("or end it first: yeto down {}", run.name)})},
                  json);
  }
  const std::vector<std::string> notes = {"its controller was gone and has been replaced"};
  if (given.on("dry-run")) {
    print_answer(plan_json(*run.record, run.paths, notes));
    return 0;
  }
  if (const Status taken = start_controller(*run.record, run.paths); !taken) {
    std::fprintf(stderr, "machines of the run may be there: try again, or yeto down %s\n",
                 run.name.c_str());
    return report(taken.error(), json);
  }
  return show(*run.record, run.paths, notes, json);
}

// Of runs on other machines, those that cannot go on from here.
Status check_resumable(const RunLook& run) {
  if (std::error_code problem; run.far && !fs::exists(run.paths.run_token(), problem)) {
    return fail(ErrorCode::kPermission, "the keys of the run are not on this machine",
                run.paths.security().string(),
                "resume it where it was launched, or copy its folder from there");
  }
  if (run.far && run.is_over()) {
    return fail(ErrorCode::kNotInBuild,
                "a run that has ended on a head does not go on in this build", "",
                "begin from its result: --resume-from ADAPTER --allow-weights-only");
  }
  if (run.far && !run.controller_alive && !run.record->flags.has("control-store")) {
    return fail(ErrorCode::kConflict,
                "the run has no --control-store, so its checkpoint is on its head alone", "",
                strf("bring the head back, or: yeto down {}", run.name));
  }
  if (run.far && !run.controller_alive) {  // not being able to ask is no lapsed lease
    YETO_TRY(fleet::find_in_store(run.record->flags.text("control-store"), run.name));
  }
  return Unit{};
}

int refuse_live(const RunLook& run, bool json) {
  const bool leftovers = run.state && run.state->state == RunState::kTeardownIncomplete;
  return report(
      {refusal(leftovers ? ErrorCode::kTeardown : ErrorCode::kNameTaken, kFlag,
               leftovers ? strf("processes of run {} are still alive", run.name)
                         : strf("run {} is not over", run.name),
               strf("it is {} {}", run.state_text(), run.phase_text()),
               {strf("follow it: yeto status {} --watch", run.name),
                strf("or end it first: yeto {} {}", leftovers ? "down" : "stop-run", run.name)})},
      json);
}

// Everything that can be refused before the learner's check.
std::vector<FlagError> prepare(const RunLook& run, const FlagValues& given, const Reached& reached,
                               fleet::RunRecord& record) {
  std::vector<FlagError> errors = refuse_ended(run, given, reached);
  for (const auto& more : {take_limits(given, reached, record.flags),
                           check_recorded_places(given, run.paths, open_registry(), record)}) {
    errors.insert(errors.end(), more.begin(), more.end());
  }
  // Where the last sweep is made and nobody asks for more, only the delivery is left to do.
  const bool only_delivery = reached.state && reached.state->final &&
                             reached.state->finish_reason.empty() && !any_limit(given);
  record.ended_term = reached.state && !only_delivery ? reached.state->term : 0;
  record.resumed += 1;
  return errors;
}

// With a run that is over.
int go_on(const RunLook& run, const FlagValues& given, bool json) {
  const Result<Reached> reached = find_reached(run);
  if (!reached) {
    return report(reached.error(), json);
  }
  fleet::RunRecord record = *run.record;
  const std::vector<FlagError> errors = prepare(run, given, *reached, record);
  if (!errors.empty()) {
    return report(errors, json);
  }
  std::fputs("checking model and data\n", stderr);
  LearnerCheck check = check_with_learner(record);
  if (!check.errors.empty()) {
    return report(check, json);
  }
  if (const auto other = refuse_other_rows(record.check_json, check.json)) {
    return report({*other}, json);
  }
  record.check_json = std::move(check.json);
  const std::vector<std::string> notes = notes_of(*reached);
  if (given.on("dry-run")) {
    print_answer(plan_json(record, run.paths, notes));
    return 0;
  }
  if (costs_money(record)) {
    const Result<bool> agreed =
        confirm(given, strf("this rents {} again\n", record.flags.text("gpu")));
    if (!agreed || !*agreed) {
      return agreed ? 0 : report(agreed.error(), json);
    }
  }
  Status going = reopen(open_registry(), run, record);
  if (going) {
    going = hand_over(record, run.paths);
  }
  return going ? show(record, run.paths, notes, json) : report(going.error(), json);
}

}  // namespace

int resume_run(fleet::ParsedLine line) {
  const FlagValues& given = line.values;
  const bool json = given.wants_json();
  std::vector<FlagError> errors = std::move(line.errors);
  for (FlagError& error : flags_that_are_recorded(given)) {
    errors.push_back(std::move(error));
  }
  if (!errors.empty()) {
    return report(errors, json);
  }
  const fleet::Registry registry = open_registry();
  const Result<fleet::RunPaths> paths = registry.find(given.text("resume-run"));
  if (!paths) {
    return report(paths.error(), json);
  }
  keep_up(*paths, true);
  const RunLook run = look_at(*paths);
  if (!run.record) {
    return report(fleet::read_run_record(*paths).error(), json);
  }
  if (const Status can = check_resumable(run); !can) {
    return report(can.error(), json);
  }
  if (!run.is_over()) {
    return run.phase_text() == "CONTROL_LOST" ? take_over(run, given, json)
                                              : refuse_live(run, json);
  }
  return go_on(run, given, json);
}

}  // namespace yeto::apps
