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
  Teardown(RunLook look, double timeout_s)
      : look_(std::move(look)), end_(monotonic_now() + from_seconds(timeout_s)) {}

  // What still lives at the end of the time.
  Result<std::vector<std::string>> run(bool discard_artifact) {
    end_controller();
    YETO_ASSIGN(const FileHandle lock, fleet::lock_run(look_.paths, time_left()));
    if (const Status asked = ask_head();
        !asked && asked.error().code == ErrorCode::kDelivery && !discard_artifact) {
      return fail(asked.error());
    }
    const bool by_hand = look_.record && !look_at(look_.paths).is_over();
    if (by_hand && only_head_has_result() && !discard_artifact) {
      return fail(ErrorCode::kDelivery,
                  "what the run has trained is on its head alone, and could not be fetched",
                  look_.paths.root.string(),
                  strf("machines are still paid for: try again, or give it up by yeto down {} "
                       "--discard-artifact",
                       look_.name));
    }
    const std::unique_ptr<fleet::ControlStore> store = look_.record ? fence() : nullptr;
    std::vector<Target> targets = look_.far ? std::vector<Target>() : find_targets();
    end_targets(targets, fleet::Force::kAsk,
                std::min(end_, monotonic_now() + from_seconds(kGraceS)));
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
    const Nanos limit = monotonic_now() + time_left() / 2;
    do {
      wait_seconds(0.5);
      YETO_TRY(follower.follow(fleet::ControlStore::Depth::kState));
    } while (monotonic_now() < limit && follower.ask_down());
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
           fleet::last_heard(look_.paths) > 0 &&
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
    const Nanos limit = std::min(end_, monotonic_now() + from_seconds(kControllerS));
    ::kill(static_cast<pid_t>(look_.controller->pid), SIGTERM);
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
    fleet::StoredState state = fleet::read_state(look_.paths).value_or(fleet::StoredState{});
    if (!fleet::is_terminal(state.state) || !left.empty()) {
      state.name = look_.name;
      state.run_id = look_.run_id;
      state.state = left.empty() ? fleet::RunState::kDown : fleet::RunState::kTeardownIncomplete;
      state.phase = left.empty() ? "" : fleet::run_phase_name(fleet::RunPhase::kTeardown);
      state.exit = left.empty() ? std::optional<int>() : 5;
      state.error = fleet::left_text(left);
      if (ledger_) {
        state.usd_h = ledger_->usd_h();
        state.spent_usd = std::max(state.spent_usd, ledger_->spent_usd(from_seconds(wall_now())));
      }
      if (left.empty()) {
        for (fleet::StoredIsland& island : state.islands) {
          island.handle.reset();
        }
        state.syncer.handle.reset();
      }
      state.updated_at = wall_now();
      state.seq += 1;
      YETO_TRY(fleet::write_state(look_.paths, state));
    }
    if (left.empty()) {
      YETO_TRY(fleet::Registry(look_.paths.root.parent_path()).release(look_.name, look_.run_id));
    }
    return Unit{};
  }

  const RunLook look_;
  const Nanos end_;
  fleet::LocalSpawner spawner_;
  std::optional<fleet::Ledger> ledger_;
};

}  // namespace

Status take_down(const fleet::RunPaths& paths, double timeout_s, bool discard_artifact) {
  const RunLook look = look_at(paths);
  YETO_ASSIGN(const std::vector<std::string> left, Teardown(look, timeout_s).run(discard_artifact));
  if (!left.empty()) {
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
  if (const Status down =
          take_down(*paths, line.values.number("timeout"), line.values.on("discard-artifact"));
      !down) {
    return report(down.error(), line.json);
  }
  const std::string state = look_at(*paths).state_text();
  if (line.json) {
    std::printf(
        "{\"schema\": \"yeto.down/1\", \"name\": \"%s\", \"state\": \"%s\", \"warnings\": []}\n",
        before.name.c_str(), state.c_str());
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
