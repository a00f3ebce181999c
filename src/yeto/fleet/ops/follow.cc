// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/follow.h"
#include "yeto/fleet/view/run_look.h"

#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/ops/notify.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/run/location.h"
#include "yeto/store/remote_store.h"

namespace yeto::fleet::ops {

using Depth = ControlStore::Depth;

std::string control_store_of(const FlagValues& flags) {
  const std::string place = flags.text("control-store");
  return place.empty() || store::is_store_url(place)
             ? place
             : std::filesystem::absolute(place).lexically_normal().string();
}

Result<RunPaths> find_run(const std::string& name, const FlagValues& flags,
                          const Registry& registry) {
  Result<RunPaths> here = registry.find(name);
  const std::string place = control_store_of(flags);
  if (place.empty() || (here && !look_at(*here).is_over() && size_of(here->run_token()) > 0)) {
    return here;
  }
  const auto there = find_in_store(place, name);
  if (!there) {
    return here ? here : fail(there.error());
  }
  if (Result<RunPaths> known = registry.find(there->first)) {
    return known;
  }
  YETO_ASSIGN(const RunPaths paths, registry.create(name, there->first));
  YETO_TRY(put_file(paths.heard(), "0"));
  YETO_TRY(put_file(paths.run_json(), there->second));
  YETO_TRY(registry.link_newest(name, paths));
  return paths;
}

Status refuse_mirror(const RunPaths& paths) {
  if (size_of(paths.mirror()) == 0) {
    return Unit{};
  }
  return fail(ErrorCode::kConflict, "this folder is a read-only copy of a run on another machine",
              paths.root.string(), "run the command on the machine that launched the run");
}

void refresh_run(const RunPaths& paths, const Context& context, bool with_logs) {
  if (!is_far(paths) || size_of(paths.mirror()) > 0) {
    return;
  }
  const Result<RunRecord> record = read_run_record(paths);
  const Result<FileHandle> lock = lock_run(paths, kSecond);  // else somebody is doing it
  if (!record || !lock) {
    return;
  }
  if (const Status followed =
          Follower(paths, *record).follow(with_logs ? Depth::kLogs : Depth::kState);
      !followed) {
    const Error& error = followed.error();
    context.say(strf("warning: showing the last known state: {} ({}) {}\n", error.what, error.where,
                     error.hint));
  }
}

Status await_liveness(const RunPaths& paths, const Context& context) {
  const double beat = last_heartbeat(paths);
  RunLook run = glance_at(paths);
  const std::optional<double> sign = run.sign_of_life();
  for (int turn = 0; run.sign_of_life() && last_heartbeat(paths) == beat; ++turn) {
    // A time in the future never lapses.
    if ((!run.controller_alive && run.sign_of_life() > sign) || turn > 20 * kHeartbeatLapseS) {
      return fail(ErrorCode::kConflict,
                  strf("run {} has lost its controller, but is still active on another machine or "
                       "in another container",
                       run.name),
                  paths.root.string(), "run the command there, or end that job first");
    }
    if (turn == 30) {
      context.say("the run's processes cannot be seen from here; waiting for their heartbeat\n");
    }
    context.sleep(0.1);
    run = glance_at(paths);
  }
  return Unit{};
}

Status follow_head(const RunPaths& paths, const Context& context) {
  YETO_ASSIGN(RunRecord record, read_run_record(paths));
  // The process that followed the previous head may be about to exit.
  YETO_ASSIGN(const FileHandle alone, lock_run(paths.far(), 5 * kSecond));
  std::optional<Follower> follower(std::in_place, paths, record);
  // These are the problems that the head cannot report.
  const Notifier notifier(paths, {"head_silent", "teardown_incomplete"});
  while (is_far(paths)) {
    // Under the lock: who has it may be about to start the next head, or fail to end this one.
    if (const Result<FileHandle> lock = lock_run(paths, 0)) {
      if (Result<RunRecord> now = read_run_record(paths); now && now->resumed != record.resumed) {
        record = std::move(*now);  // It may have another head and another output.
        follower.emplace(paths, record);
      }
      if (!follower->relay_address()) {
        break;
      }
      static_cast<void>(follower->follow(Depth::kState));  // verbs say what goes wrong
    }
    context.sleep(std::min(kLeaseRenewS, record.flags.number("controller-poll")));
  }
  // A head that could not be ended is paid for, and nobody may be looking.
  const auto incomplete = [&] {
    return read_state(paths).value_or(StoredState{}).state == RunState::kTeardownIncomplete;
  };
  for (int tries = 0; tries < 100 && incomplete(); ++tries) {
    if (const Result<FileHandle> lock = lock_run(paths, 0);
        lock && follower->end_head(30 * kSecond) == std::vector<std::string>()) {
      break;
    }
    context.sleep(10 * record.flags.number("controller-poll"));
  }
  return Unit{};
}

}  // namespace yeto::fleet::ops
