// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/follow/follow.h"
#include "yeto/fleet/view/run_look.h"

#include "yeto/base/words.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/control/head_loss.h"
#include "yeto/fleet/control/newer_login.h"
#include "yeto/fleet/ops/controller/controller_job.h"
#include "yeto/fleet/ops/follow/head_takeover.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/relay/renewed_login.h"
#include "yeto/fleet/run/location.h"
#include "yeto/store/remote_store.h"

namespace yeto::fleet::ops {

using Depth = ControlStore::Depth;

namespace {

constexpr Nanos kLoginCheck = 60 * kSecond;

HeadFinding examine_briefly(const RunPaths& paths, const RunRecord& record) {
  const Nanos end = monotonic_now() + 30 * kSecond;
  const bridge::CancelScope scope([end] { return monotonic_now() > end; });
  return LostHead(paths, record).examine();
}

}  // namespace

std::string control_store_of(const FlagValues& flags) {
  const std::string place = flags.text("control-store");
  return place.empty() || Place(place).is_url()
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

void refresh_login(const RunPaths& paths, const Context& context) {
  // Commands that follow a run call this several times a second.
  thread_local std::map<std::filesystem::path, Nanos> next_check;
  if (monotonic_now() < next_check[paths.root]) {
    return;
  }
  next_check[paths.root] = monotonic_now() + kLoginCheck;
  const Result<RunRecord> record = read_run_record(paths);
  if (!record) {
    return;
  }
  if (const auto clouds = hand_over_newer_login(paths, *record); !clouds) {
    context.say(strf("warning: {} did not get this shell's credentials: {}\n", record->name,
                     clouds.error().what));
  } else if (!clouds->empty()) {
    context.say(strf("{} now uses your newer credentials for {}\n", record->name, joined(*clouds)));
  }
}

void refresh_run(const RunPaths& paths, const Context& context, bool with_logs) {
  refresh_login(paths, context);
  retry_storing_end(paths);
  refresh_controller_job(paths);
  if (!is_far(paths) || size_of(paths.mirror()) > 0) {
    return;
  }
  const Result<RunRecord> record = read_run_record(paths);
  const Result<FileLock> lock = lock_run(paths, kSecond);  // else somebody is doing it
  if (!record || !lock) {
    return;
  }
  Follower follower(paths, *record);
  const Depth depth = with_logs ? Depth::kLogs : Depth::kState;
  const bool was_heard = last_heard(paths) > 0;
  // The follower has the newest login, whereas this shell's may be unable to terminate the head.
  const bool leaves_end = size_of(renewed_login_file(paths)) > 0 && !lock_run(paths.far(), 0);
  Status followed =
      follower.follow(depth, leaves_end ? Follower::AtEnd::kOnlyReport : Follower::AtEnd::kDeliver);
  if (leaves_end && (followed || followed.error().code == ErrorCode::kDelivery)) {
    return;
  }
  if (!was_heard && follower.head_answered()) {  // The launch was killed before the first answer.
    restart_followers(context);
  }
  // The advice depends on what has become of the head. The follower asks too, if it is running.
  if (is_submitter(paths) && glance_at(paths).phase_text() == "CONTROL_LOST" &&
      !read_head_finding(paths, kLeaseLapseS)) {
    if (const HeadFinding finding = examine_briefly(paths, *record);
        finding.fate == HeadFate::kIdle) {
      context.say(strf("starting the stopped head node of {} to collect the run\n", record->name));
      followed = LostHead(paths, *record).retire(finding, kHeadTeardown);
      followed = followed ? follower.follow(depth) : followed;
    }
  }
  if (!followed) {
    const Error& error = followed.error();
    context.say(strf("warning: {}{} ({}) {}\n",
                     has_ended(paths) ? "" : "showing the last known state: ", error.what,
                     error.where, error.hint));
  }
}

Status await_liveness(const RunPaths& paths, const Context& context) {
  const double beat = last_heartbeat(paths);
  RunLook run = glance_at(paths);
  const std::optional<double> sign = run.sign_of_life();
  for (int turn = 0;
       run.sign_of_life() && last_heartbeat(paths) == beat && run.controller_queue.empty();
       ++turn) {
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

}  // namespace yeto::fleet::ops
