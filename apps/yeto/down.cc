// SPDX-License-Identifier: Apache-2.0
// `yeto down`: ends every process and machine of a run, in any state, any number of times. The
// controller does it if it lives; else this command takes the run's lock and does it from the
// journal. The run folder is kept.
#include <signal.h>

#include <algorithm>
#include <cstdio>
#include <map>

#include "cli.h"
#include "verbs.h"
#include "yeto/base/clock.h"
#include "yeto/base/format.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/control/run_machines.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/providers/local.h"
#include "yeto/fleet/providers/process.h"
#include "yeto/fleet/run/journal.h"

namespace yeto::apps {
namespace {

using fleet::Handle;

constexpr double kGraceS = 10;       // from TERM to KILL
constexpr double kControllerS = 25;  // the controller's own grace, and time to write its end

struct Target {
  std::string label;
  Handle handle;
};

class Teardown {
 public:
  Teardown(RunLook look, const DownOptions& options)
      : look_(std::move(look)),
        options_(options),
        end_(monotonic_now() + from_seconds(options.timeout_s)) {}

  // What still lives at the end of the time.
  Result<std::vector<std::string>> run() {
    end_controller();
    YETO_ASSIGN(const FileHandle lock, fleet::lock_run(look_.paths, time_left()));
    if (const Status asked = ask_head();
        !asked && asked.error().code == ErrorCode::kDelivery && !options_.discard_artifact) {
      return fail(asked.error());
    }
    const RunLook now = look_at(look_.paths);
    const bool forgotten =
        now.state && now.state->state == fleet::RunState::kDown && !now.state->error.empty();
    const bool by_hand = look_.record && (!now.is_over() || forgotten);
    if (by_hand && only_head_has_result() && !options_.discard_artifact) {
      return fail(ErrorCode::kDelivery,
                  "what the run has trained is on its head alone, and could not be fetched",
                  look_.paths.root.string(),
                  strf("machines are still paid for: try again, or give it up by yeto down {} "
                       "--discard-artifact",
                       look_.name));
    }
    const std::unique_ptr<fleet::ControlStore> store = look_.record ? fence() : nullptr;
    std::vector<Target> targets = look_.far ? std::vector<Target>() : find_targets();
    if (!options_.force) {
      end_targets(targets, fleet::Force::kAsk,
                  std::min(end_, monotonic_now() + from_seconds(kGraceS)));
    }
    // At least a moment for KILL, also where TERM used the time up.
    end_targets(targets, fleet::Force::kKill, std::max(end_, monotonic_now() + 2 * kSecond));
    std::vector<std::string> left;
    for (const Target& target : targets) {
      left.push_back(strf("pid {} ({})", target.handle.pid, target.label));
    }
    if (by_hand && !look_.record->offers.empty()) {
      YETO_TRY(end_machines(left));
    }
    YETO_TRY(write_end(left));
    if (store) {
      YETO_TRY(store->push(fleet::ControlStore::Depth::kState));
    }
    return left;
  }

 private:
  Nanos time_left() const { return std::max(end_ - monotonic_now(), 5 * kSecond); }

  // A head that answers ends its islands itself, and is ended when its result is here.
  Status ask_head() const {
    if (!look_.far || !look_.record) {
      return Unit{};
    }
    fleet::Follower follower(look_.paths, *look_.record);
    const bool waits = !options_.force || (only_head_has_result() && !options_.discard_artifact);
    const Nanos limit = monotonic_now() + time_left() / 2;
    do {
      wait_seconds(0.5);
      YETO_TRY(follower.follow(fleet::ControlStore::Depth::kState));
    } while (waits && monotonic_now() < limit && follower.ask_down());
    return Unit{};
  }

  // So that no controller anywhere replaces what is ended. A store that is away keeps no machine.
  std::unique_ptr<fleet::ControlStore> fence() const {
    auto store = fleet::ControlStore::of(look_.paths, *look_.record);
    const Status taken = !store ? fail(store.error()) : *store ? (*store)->take() : Status(Unit{});
    if (!taken) {
      std::fprintf(stderr, "warning: control store: %s\n", taken.error().what.c_str());
      return nullptr;
    }
    return std::move(*store);
  }

  bool only_head_has_result() const {
    return look_.far && !look_.record->flags.has("control-store") &&
           fleet::last_heard(look_.paths) > 0 && !read_text_file(look_.paths.fetched()) &&
           fleet::Follower(look_.paths, *look_.record).relay_address();
  }

  bool never_had_head() const {
    const auto entries = fleet::read_journal(look_.paths.far().journal());
    return entries && !entries->empty() &&
           std::ranges::count(*entries, "rented", &fleet::JournalEntry::kind) == 0;
  }

  // The head first: it might rent again. What is known here of a far journal may not be all of it.
  Status end_machines(std::vector<std::string>& left) {
    const fleet::RunRecord& record = *look_.record;
    fleet::RentConfig config = fleet::rent_config(record);
    if (record.has_head()) {
      YETO_ASSIGN(left, fleet::Follower(look_.paths, record).end_head(time_left() / 2));
      config.offers[fleet::kHeadSeat] = {fleet::head_offer(record)};
    }
    const auto entries = fleet::read_journal(look_.paths.journal());
    const auto journal =
        entries ? look_.paths.journal() : look_.paths.root / "journal-of-down.jsonl";
    config.search = !entries || (look_.far && !never_had_head());
    config.teardown = time_left();
    YETO_ASSIGN(const auto more, fleet::give_back(look_.paths, record, config, journal));
    left.insert(left.end(), more.begin(), more.end());
    YETO_ASSIGN(auto all, fleet::read_journal(journal));
    YETO_ASSIGN(const auto of_head, fleet::read_journal(look_.paths.far().journal()));
    all.insert(all.end(), of_head.begin(), of_head.end());
    ledger_.emplace(all);
    return Unit{};
  }

  // TERM lets it end the others in order; what does not end is killed, its children are found
  // below.
  void end_controller() {
    if (!look_.controller || !look_.controller_alive) {
      return;
    }
    // One that only keeps machines is given time: it alone knows how the run has ended.
    const bool done = look_.phase_text() == fleet::run_phase_name(fleet::RunPhase::kKept);
    const Nanos limit =
        std::min(end_, monotonic_now() + (done ? time_left() / 2 : from_seconds(kControllerS)));
    ::kill(static_cast<pid_t>(look_.controller->pid), options_.force ? SIGKILL : SIGTERM);
    while (fleet::is_alive(*look_.controller) && monotonic_now() < limit) {
      wait_seconds(0.05);
    }
    if (fleet::is_alive(*look_.controller)) {
      ::kill(static_cast<pid_t>(look_.controller->pid), SIGKILL);
    }
  }

  std::vector<Target> find_targets() {
    std::map<std::pair<std::int64_t, std::uint64_t>, Target> found;
    const auto add = [&](const std::string& label, const Handle& handle) {
      if (handle.pid > 0) {
        found.emplace(std::pair(handle.pid, handle.start_time), Target{label, handle});
      }
    };
    const auto entries = fleet::read_journal(look_.paths.journal());
    if (entries) {
      for (const fleet::Recorded& one : fleet::recorded_processes(*entries)) {
        add(one.token, one.handle);
        if (one.handle.pid == 0) {
          spawner_.find(one.token, [&](const Result<std::vector<Handle>>& list) {
            for (const Handle& handle : list.value_or(std::vector<Handle>{})) {
              add(one.token, handle);
            }
          });
        }
      }
    }
    // A damaged journal must not keep processes alive: the state names the newest ones too.
    if (look_.state) {
      for (const fleet::StoredIsland& island : look_.state->islands) {
        add(strf("island {}", island.id), island.handle.value_or(Handle{}));
      }
      add("syncer", look_.state->syncer.handle.value_or(Handle{}));
    }
    std::vector<Target> out;
    for (auto& [key, target] : found) {
      out.push_back(std::move(target));
    }
    drop_gone(out);
    return out;
  }

  void drop_gone(std::vector<Target>& targets) {
    std::erase_if(targets, [&](const Target& target) {
      bool gone = false;
      spawner_.verify_gone(target.handle, [&](Result<fleet::GoneVerdict> verdict) {
        gone = verdict && *verdict == fleet::GoneVerdict::kGone;
      });
      return gone;
    });
  }

  void end_targets(std::vector<Target>& targets, fleet::Force force, Nanos limit) {
    for (const Target& target : targets) {
      spawner_.terminate(target.handle, force, [](const Result<Unit>&) {});
    }
    while (!targets.empty() && monotonic_now() < limit) {
      wait_seconds(0.05);
      drop_gone(targets);
    }
  }

  Status write_end(const std::vector<std::string>& left) {
    const bool over = left.empty() || options_.forget;
    fleet::StoredState state = fleet::read_state(look_.paths).value_or(fleet::StoredState{});
    if (!fleet::is_terminal(state.state) || !left.empty() || ledger_) {
      state.name = look_.name;
      state.run_id = look_.run_id;
      state.state = over ? fleet::RunState::kDown : fleet::RunState::kTeardownIncomplete;
      state.phase = over ? "" : fleet::run_phase_name(fleet::RunPhase::kTeardown);
      state.exit = over ? std::optional<int>() : 5;
      state.error = fleet::left_text(left);
      if (ledger_) {
        state.usd_h = ledger_->usd_h();
        state.spent_usd = std::max(state.spent_usd, ledger_->spent_usd(from_seconds(wall_now())));
      }
      if (over) {
        for (fleet::StoredIsland& island : state.islands) {
          island.handle.reset();
        }
        state.syncer.handle.reset();
      }
      state.updated_at = wall_now();
      state.seq += 1;
      YETO_TRY(fleet::write_state(look_.paths, state));
    }
    if (over) {
      YETO_TRY(fleet::Registry(look_.paths.root.parent_path()).release(look_.name, look_.run_id));
    }
    return Unit{};
  }

  const RunLook look_;
  const DownOptions options_;
  const Nanos end_;
  fleet::LocalSpawner spawner_;
  std::optional<fleet::Ledger> ledger_;
};

Status check_dispensable(const RunLook& run, int seat) {
  if (!run.record || !run.state || run.is_over() || seat >= std::ssize(run.state->islands)) {
    return fail(ErrorCode::kNotFound, strf("run {} has no island {} to end", run.name, seat),
                "--only", "yeto status " + run.name);
  }
  const fleet::FlagValues& flags = run.record->flags;
  const auto others =
      std::ranges::count_if(run.state->islands, [&](const fleet::StoredIsland& one) {
        return one.id != seat && one.state != "ABANDONED" && !one.state.ends_with("FAILED");
      });
  const bool waits = run.state->state == fleet::RunState::kPending;
  if (others < flags.integer("min-islands", 1) ||
      (waits && others < flags.integer("start-quorum")) || flags.on("lockstep") ||
      flags.text("roster") == "fixed") {
    return fail(ErrorCode::kConflict,
                strf("run {} cannot go on without island {} (--min-islands, --start-quorum, "
                     "--roster or --lockstep)",
                     run.name, seat),
                "--only", "end all of it: yeto stop-run " + run.name);
  }
  return Unit{};
}

// Only the controller can end an island so that it is not replaced.
Status end_island(const fleet::RunPaths& paths, int seat, double timeout_s) {
  keep_up(paths);
  YETO_TRY(check_dispensable(look_at(paths), seat));
  const Nanos end = monotonic_now() + from_seconds(timeout_s);
  YETO_TRY(ask_controller(paths,
                          {.mode = fleet::StopMode::kNoRelaunch,
                           .reason = strf("down --only {}", seat),
                           .island = seat},
                          std::min(timeout_s, 2 * kControllerS)));
  do {
    wait_seconds(0.5);
    keep_up(paths);
    YETO_ASSIGN(const fleet::StoredState state, fleet::read_state(paths));
    YETO_ASSIGN(const auto entries, fleet::read_journal(paths.journal()));
    const fleet::Ledger ledger(entries);
    const fleet::Rental* machine = ledger.newest(seat);
    if (machine != nullptr ? machine->gone.has_value()
                           : !state.islands.at(static_cast<std::size_t>(seat)).handle) {
      return Unit{};
    }
  } while (monotonic_now() < end);
  return fail(ErrorCode::kTeardown, strf("island {} is not seen to be gone yet", seat),
              paths.root.string(), "the controller goes on trying");
}

Status end_as_asked(const RunLook& run, const fleet::FlagValues& flags) {
  const DownOptions options{flags.number("timeout"), flags.on("discard-artifact"),
                            flags.on("force"), flags.has("forget")};
  if (options.forget && flags.text("forget") != run.name) {
    return fail(ErrorCode::kConfirm, "--forget must repeat the run's name", "",
                "--forget " + run.name);
  }
  if (!flags.has("only")) {
    return take_down(run.paths, options);
  }
  if (options.discard_artifact || options.force || options.forget) {
    return fail(ErrorCode::kConflict, "--only excludes --force, --forget and --discard-artifact",
                "", "they are about the whole run: leave them out");
  }
  return end_island(run.paths, static_cast<int>(flags.integer("only")), options.timeout_s);
}

}  // namespace

Status take_down(const fleet::RunPaths& paths, const DownOptions& options) {
  const RunLook look = look_at(paths);
  YETO_ASSIGN(const std::vector<std::string> left, Teardown(look, options).run());
  if (!left.empty() && options.forget) {
    std::fprintf(stderr, "warning: %s\nyeto sweep --terminate ends what is left\n",
                 fleet::left_text(left).c_str());
  } else if (!left.empty()) {
    return fail(ErrorCode::kTeardown, fleet::left_text(left), paths.root.string(),
                strf("run it again: yeto down {}", look.name));
  }
  return Unit{};
}

int run_down(int argc, char** argv) {
  const VerbLine line = read_verb_line(fleet::kDown, argc, argv);
  if (line.exit) {
    return *line.exit;
  }
  const Result<fleet::RunPaths> paths = find_run(line);
  if (!paths) {
    return report(paths.error(), line.json);
  }
  const RunLook before = look_at(*paths);
  if (const Status down = end_as_asked(before, line.values); !down) {
    return report(down.error(), line.json);
  }
  const std::string state = look_at(*paths).state_text();
  if (line.json) {
    std::printf(
        "{\"schema\": \"yeto.down/1\", \"name\": \"%s\", \"state\": \"%s\", \"warnings\": []}\n",
        before.name.c_str(), state.c_str());
  } else if (line.values.has("only")) {
    std::printf("island %s of run %s is down\n", line.values.text("only").c_str(),
                before.name.c_str());
  } else if (before.is_over()) {
    std::printf("run %s was over already: %s; nothing of it is alive\n", before.name.c_str(),
                state.c_str());
  } else {
    std::printf("run %s is down; its folder is kept: %s\n", before.name.c_str(),
                paths->root.c_str());
  }
  return 0;
}

}  // namespace yeto::apps
