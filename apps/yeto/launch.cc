// SPDX-License-Identifier: Apache-2.0
// `yeto launch`: check everything, write the run folder, hand the run to a controller, return.
#include "launch.h"

#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <filesystem>
#include <limits>
#include <thread>

#include "cli.h"
#include "verbs.h"
#include "yeto/base/clock.h"
#include "yeto/base/format.h"
#include "yeto/base/process.h"
#include "yeto/fleet/control/boot.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/control/inputs.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/providers/local.h"
#include "yeto/fleet/providers/process.h"
#include "yeto/fleet/run/ulid.h"
#include "yeto/fleet/shape/shape.h"

namespace yeto::apps {
namespace {

using fleet::FlagError;

constexpr double kControllerTimeoutS = 10;
constexpr double kStoreTimeoutS = 120;  // of one that asks its control store first

struct Launch {
  fleet::RunRecord record;
  fleet::Registry registry;
  std::vector<std::string> warnings;
  bool json = false;
  std::optional<Begin> begin = {};
  std::string table = {};  // of what is rented
};

// All refusals that need neither model nor network, together.
std::vector<FlagError> read_line(fleet::ParsedLine line, Launch& launch) {
  launch.json = line.values.wants_json();
  launch.warnings = flag_notes(line.values);
  std::vector<FlagError> errors = std::move(line.errors);
  if (!errors.empty() && line.values.has("config") && !line.values.has("gpu")) {
    return errors;  // the fleet may stand in a file that was refused
  }
  fleet::FleetParse fleet;
  if (line.values.has("gpu")) {
    const std::string text = line.values.text("gpu");
    fleet = fleet::parse_fleet(text);
    if (fleet.errors.empty()) {
      fleet.errors = fleet::launch_refusals(fleet.fleet, text);
    }
    errors.insert(errors.end(), fleet.errors.begin(), fleet.errors.end());
  }
  const std::size_t islands = fleet.errors.empty() ? fleet.fleet.slots.size() : 0;
  for (const auto& more :
       {fleet::launch_conflicts(line.values, islands), plan_conflicts(line.values),
        machine_conflicts(line.values), check_places(line.values, launch.registry)}) {
    errors.insert(errors.end(), more.begin(), more.end());
  }
  if (fleet::apply_limit_rule(line.values)) {
    launch.warnings.emplace_back("no limit was given: --epochs 1");
  }
  launch.record.flags = std::move(line.values);
  return errors;
}

// A fragment that is merged only once or twice learns little from the others: the interval between
// its merges is lowered where the planned steps would merge it fewer than four times.
void lower_sync_interval(Launch& launch) {
  constexpr std::int64_t kMergesWanted = 4;
  fleet::FlagValues& flags = launch.record.flags;
  const std::int64_t interval = flags.integer("sync-interval-steps");
  const auto steps = planned_local_steps(flags, launch.record.check_json);
  if (!steps || interval == 0 || *steps / interval >= kMergesWanted) {
    return;
  }
  const std::int64_t lowered = std::max<std::int64_t>(1, *steps / kMergesWanted);
  if (lowered >= interval) {
    return;
  }
  flags.set("sync-interval-steps", {std::to_string(lowered), "", "rule"});
  launch.warnings.push_back(strf(
      "--sync-interval-steps {} -> {}: an island makes about {} steps, and each fragment should be "
      "merged at least {} times",
      interval, lowered, *steps, kMergesWanted));
}

Status fill_record(Launch& launch) {
  fleet::RunRecord& record = launch.record;
  YETO_ASSIGN(record.programs, fleet::own_programs());
  record.name = record.flags.text("cluster-prefix");
  record.version = YETO_VERSION;
  record.output = record.flags.text("output");
  int cores = 0;
  int fewest = std::numeric_limits<int>::max();
  for (const fleet::Slot& slot : record.islands) {
    if (slot.gpu == "cpu") {
      cores += slot.cloud == "local" ? slot.nodes * slot.count : 0;
      fewest = std::min(fewest, slot.nodes * slot.count);
    }
  }
  const int here = static_cast<int>(std::thread::hardware_concurrency());
  if (here > 0 && cores > here) {
    launch.warnings.push_back(
        strf("the islands ask for {} cores, this machine has {}: they will share", cores, here));
  }
  if (const std::int64_t ranks = record.flags.integer("ranks", 1); ranks > fewest) {
    launch.warnings.push_back(strf("--ranks {}: an island has {} core{}, which its processes share",
                                   ranks, fewest, fewest == 1 ? "" : "s"));
  }
  if (record.seats() == 1) {
    launch.warnings.emplace_back("one island: there is nobody to merge with");
  }
  YETO_ASSIGN(launch.begin, find_begin(record.flags, record.islands.size()));
  return Unit{};
}

Status fill_folder(Launch& launch, const fleet::RunPaths& paths) {
  fleet::RunRecord& record = launch.record;
  YETO_TRY(fleet::write_secrets(paths, static_cast<int>(record.islands.size())));
  if (launch.begin) {
    YETO_TRY(keep_parent(*launch.begin, paths, record.flags));
  }
  const bool stored = record.flags.has("control-store");
  if (stored && !record.flags.has("checkpoint-copy")) {
    record.flags.set("checkpoint-copy", {fleet::checkpoint_url(record), "", "rule"});
  }
  YETO_TRY(fleet::write_run_record(paths, record));
  if (record.has_nodes()) {
    YETO_TRY(fleet::write_credentials(paths, record));
    YETO_TRY(fleet::stage_inputs(paths, record));
  }
  YETO_TRY(record.offers.empty() ? Unit{} : fleet::make_wheels(paths));
  YETO_TRY(stored ? fleet::claim_name(record) : Unit{});
  return launch.registry.link_newest(record.name, paths);
}

// Claims the name and writes the folder. On an error nothing of it stays.
Result<fleet::RunPaths> write_run(Launch& launch) {
  const fleet::Registry& registry = launch.registry;
  fleet::RunRecord& record = launch.record;
  YETO_ASSIGN(const FileHandle lock, registry.lock_claims());
  if (const std::optional<FlagError> busy = busy_name(registry, record.name)) {
    return fail(busy->code, strf("{} ({})", busy->what, busy->why), "", busy->hints.front());
  }
  if (const std::optional<fleet::Claim> stale = registry.read_claim(record.name)) {
    YETO_TRY(registry.release(record.name, stale->run_id));
  }
  record.run_id = fleet::make_ulid();
  record.created_at = wall_now();
  const std::string folder = strf("{}.{}", record.name, fleet::run6(record.run_id));
  YETO_TRY(
      registry.claim(record.name, {record.run_id, folder, fleet::own_handle(), record.created_at}));
  Result<fleet::RunPaths> paths = registry.create(record.name, record.run_id);
  Status written = paths ? fill_folder(launch, *paths) : Status(fail(paths.error()));
  if (!written) {
    if (paths) {
      std::error_code problem;
      std::filesystem::remove_all(paths->root, problem);
    }
    YETO_TRY(registry.release(record.name, record.run_id));
    return fail(std::move(written).error());
  }
  return paths;
}

// Each write of a run's state counts on.
std::uint64_t states_written(const fleet::RunPaths& paths) {
  const Result<fleet::StoredState> state = fleet::read_state(paths);
  return state ? state->seq : 0;
}

Status start_head(const fleet::RunRecord& record, const fleet::RunPaths& paths) {
  catch_interrupt();
  YETO_ASSIGN(const FileHandle lock, fleet::lock_run(paths, 60 * kSecond));
  YETO_TRY(fleet::Follower(paths, record).start_head([] { return !interrupted(); }));
  YETO_TRY(fleet::spawn_detached({own_program(), "_follow", paths.root.string()},
                                 paths.far().root / "follow.log"));
  return Unit{};
}

// After Ctrl-C the user decides; without a terminal nothing is ended.
bool keeps_head(const fleet::RunRecord& record) {
  const fleet::PricedSlot head = fleet::head_offer(record);
  return interrupted() && !confirm({}, strf("\nthe head {} ({:.2f} $/h) may be there; yeto down {} "
                                            "ends it, or this does now\n",
                                            head.slot.text(), head.usd_h, record.name))
                               .value_or(false);
}

// From here on things are made.
int submit(Launch& launch) {
  if (costs_money(launch.record)) {
    std::string text = launch.table;
    if (launch.record.has_head()) {
      const fleet::PricedSlot head = fleet::head_offer(launch.record);
      text += strf("head       {}, counted as {:.2f} $/h\n", head.slot.text(), head.usd_h);
    }
    for (const std::string& warning : launch.warnings) {
      text += strf("note       {}\n", warning);
    }
    if (const Result<bool> agreed = confirm(launch.record.flags, text); !agreed || !*agreed) {
      return agreed ? 0 : report(agreed.error(), launch.json);
    }
  }
  const Result<fleet::RunPaths> paths = write_run(launch);
  if (!paths) {
    return report(paths.error(), launch.json);
  }
  if (const Status taken = hand_over(launch.record, *paths); !taken) {
    return interrupted() ? kInterrupted : report(taken.error(), launch.json);
  }
  if (launch.json) {
    print_answer(launched_json(launch.record, *paths, launch.warnings));
  } else {
    print_started(launch.record, *paths, launch.warnings, "is started");
  }
  return 0;
}

}  // namespace

Status start_controller(const fleet::RunRecord& record, const fleet::RunPaths& paths) {
  if (record.has_head()) {
    return start_head(record, paths);
  }
  const std::uint64_t before = states_written(paths);
  YETO_ASSIGN(const fleet::Handle controller,
              fleet::spawn_detached({own_program(), "_controller", paths.root.string()},
                                    paths.controller_log()));
  const Nanos end =
      monotonic_now() +
      from_seconds(record.flags.has("control-store") ? kStoreTimeoutS : kControllerTimeoutS);
  while (monotonic_now() < end && fleet::is_alive(controller)) {
    if (states_written(paths) > before) {
      return Unit{};
    }
    wait_seconds(0.02);
  }
  if (states_written(paths) > before) {
    return Unit{};
  }
  fleet::LocalSpawner spawner;
  spawner.terminate(controller, fleet::Force::kKill, [](const Result<Unit>&) {});
  return fail(ErrorCode::kUnreachable, "the controller did not take the run",
              paths.controller_log().string(),
              "its last lines: " + last_lines(paths.controller_log(), 5));
}

Status hand_over(const fleet::RunRecord& record, const fleet::RunPaths& paths) {
  Status taken = start_controller(record, paths);
  if (taken || keeps_head(record)) {
    return taken;
  }
  if (const Status down = take_down(paths); !down) {
    report(down.error(), false);
    return taken;
  }
  fleet::StoredState state = fleet::read_state(paths).value_or(fleet::StoredState{});
  state.state = fleet::RunState::kFailed;
  state.exit = error_exit_code(taken.error().code);
  state.error = "the controller did not start";
  state.updated_at = wall_now();
  state.seq = states_written(paths) + 1;
  YETO_TRY(fleet::write_state(paths, state));
  return taken;
}

int report(const LearnerCheck& check, bool json) {
  if (json || check.text.empty()) {
    report(check.errors, json);
  } else {
    std::fputs(check.text.c_str(), stderr);
  }
  return check.exit;
}

void print_started(const fleet::RunRecord& record, const fleet::RunPaths& paths,
                   const std::vector<std::string>& warnings, std::string_view how) {
  std::string out = strf("run {} ({}) {}: {} island{}{}\n", record.name, record.run_id, how,
                         record.islands.size(), record.islands.size() == 1 ? "" : "s",
                         record.offers.empty() ? " on this machine" : "");
  out += strf("  folder    {}\n", paths.root.string());
  out += check_lines(record.check_json);
  out +=
      strf("  output    {}\n", record.output.empty() ? paths.artifacts().string() : record.output);
  for (const std::string& warning : warnings) {
    out += strf("  note      {}\n", warning);
  }
  out += strf(
      "next:\n"
      "  yeto status {0} --watch   follow it\n"
      "  yeto logs {0} -f          what its processes print\n"
      "  yeto stop-run {0}         last merge, adapter, end\n"
      "  yeto down {0}             end it at once\n",
      record.name);
  std::fputs(out.c_str(), stdout);
}

int run_launch(int argc, char** argv) {
  fleet::ParsedLine line = parse_arguments(fleet::kLaunch, argc, argv);
  if (const std::optional<int> exit = answer_question(fleet::kLaunch, line)) {
    return *exit;
  }
  if (line.values.has("resume-run")) {
    return resume_run(std::move(line));
  }
  Launch launch{{}, open_registry(), {}, false};
  std::vector<FlagError> errors = read_line(std::move(line), launch);
  if (errors.empty()) {
    errors = settle_fleet(launch.record, launch.table, launch.warnings);
  }
  if (!errors.empty()) {
    return report(errors, launch.json);
  }
  if (const Status filled = fill_record(launch); !filled) {
    return report(filled.error(), launch.json);
  }
  std::fputs("checking model and data\n", stderr);
  LearnerCheck check = check_with_learner(launch.record);
  if (!check.errors.empty()) {
    return report(check, launch.json);
  }
  launch.record.check_json = std::move(check.json);
  for (std::string& warning : check_warnings(launch.record.check_json)) {
    launch.warnings.push_back(std::move(warning));
  }
  pin_sources(launch.record.flags, launch.record.check_json);
  lower_sync_interval(launch);
  if (launch.begin) {
    const auto changed = compare_with_parent(*launch.begin, launch.record, launch.warnings);
    if (!changed || !changed->empty()) {
      return changed ? report(*changed, launch.json) : report(changed.error(), launch.json);
    }
  }
  if (launch.record.flags.on("dry-run")) {
    // Names that only a real launch has stand in angle brackets.
    launch.record.run_id = "<run-id>";
    const fleet::RunPaths paths{launch.registry.dir() / (launch.record.name + ".<run6>")};
    print_answer(plan_json(launch.record, paths, launch.warnings));
    return 0;
  }
  return submit(launch);
}

}  // namespace yeto::apps
