// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/controller/controller.h"

#include <fcntl.h>
#include <signal.h>
#include <sys/stat.h>

#include <cstdlib>

#include "yeto/base/log.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/control/metrics_export.h"
#include "yeto/fleet/control/rescued.h"
#include "yeto/fleet/control/run_machines.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/control/store_cleanup.h"
#include "yeto/fleet/ops/controller/controller_job.h"
#include "yeto/fleet/ops/controller/finished_head.h"
#include "yeto/fleet/ops/controller/notify.h"
#include "yeto/fleet/ops/follow/wait.h"
#include "yeto/fleet/providers/local.h"
#include "yeto/fleet/providers/process.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/relay/renewed_login.h"
#include "yeto/fleet/run/controller.h"
#include "yeto/fleet/run/delivery.h"
#include "yeto/fleet/run/location.h"
#include "yeto/fleet/spec/slurm_options.h"
#include "yeto/fleet/view/run_look.h"
#include "yeto/store/object_store.h"
#include "yeto/sync/jobs/checkpoint.h"

namespace yeto::fleet::ops {
namespace {

// The boot script of a head starts the controller again after an exit code above 128.
constexpr int kExitAwaitLease = 129;

// Touches the heartbeat on a thread, since the controller may spend minutes on copying a result.
class ControllerHeartbeat {
 public:
  explicit ControllerHeartbeat(const RunPaths& paths)
      : thread_([this, paths] {
          for (std::uint64_t turn = 0; !done_; ++turn) {
            if (turn % 20 == 0) {
              touch_heartbeat(paths);
            }
            sleep_seconds(0.05);
          }
          // The file stays, because the ended run's folder may be being copied.
          constexpr timespec kNever[2] = {};
          ::utimensat(AT_FDCWD, paths.controller_heartbeat().c_str(), kNever, 0);
        }) {}
  ~ControllerHeartbeat() { done_ = true; }

 private:
  std::atomic<bool> done_ = false;
  JoiningThread thread_;
};

Result<std::int64_t> checkpoint_step(const RunPaths& paths) {
  YETO_ASSIGN(const auto folder, store::LocalFolder::open(paths.checkpoint()));
  YETO_ASSIGN(const auto manifest, sync::checkpoint::read_manifest(*folder));
  return manifest ? static_cast<std::int64_t>(manifest->state.global_step) : 0;
}

}  // namespace

Result<RunRecord> controller_record(const RunPaths& paths) {
  YETO_ASSIGN(RunRecord record, read_run_record(paths));
  if (is_far(paths)) {
    return fail(ErrorCode::kConflict, "the run's controller belongs on another machine", "",
                "yeto launch --resume-run " + record.name);
  }
  if (record.has_head()) {  // A head has its own programs, and not the submitter's folders.
    YETO_ASSIGN(record.programs, own_programs());
    record.output = record.uploads_result() ? record.output : "";
  } else {  // The installation that launched the run may be gone.
    static_cast<void>(use_own_programs(record.programs));
  }
  return record;
}

Result<int> control_run(const RunPaths& paths, const RunRecord& record, const Context& context,
                        bool interrupt_stops) {
  YETO_TRY(keep_head_disk(paths, record, context));
  LocalSpawner spawner;
  RunMachines machines(paths, record, context.provider);
  std::optional<ControllerHeartbeat> heartbeat;
  bool stopping = false;
  const auto must_end = [&] {
    std::error_code problem;
    return machines.down_requested() || std::filesystem::exists(paths.down(), problem);
  };
  const auto wait = [&](Nanos limit) {
    context.sleep(seconds(limit));
    stop_before_head_expires(paths, record, machines);
    if (context.interrupted() && !interrupt_stops && !must_end()) {
      log(LogLevel::kWarn, "controller",
          "exiting on a signal; the run is kept for the next controller");
      heartbeat.reset();
      std::_Exit(128 + SIGTERM);  // The journal has all that the next one needs.
    }
    stopping = stopping ||
               (interrupt_stops && context.interrupted() && !must_end() && stop_for_signal(paths));
  };
  const auto step = [&] { return checkpoint_step(paths).value_or(0); };
  MetricsExport wandb(paths, wandb_target(record));
  MetricsExport tensorboard(paths, tensorboard_target(record));
  std::optional<Controller> controller;
  std::optional<Notifier> notifier;
  const auto report = [&](std::optional<RunState> end) {
    if (!notifier) {  // Only now is it certain that no other controller has the run.
      heartbeat.emplace(paths);
      notifier.emplace(paths);
    }
    const bool notified = end && controller && notifier->report_end(controller->view());
    if (controller && controller->awaits_links()) {
      return false;  // W&B is told the flags only once.
    }
    const bool is_written = tensorboard.poll(end, must_end());
    // A head is terminated as soon as it has stored the end.
    return wandb.poll(end, must_end()) && is_written && (notified || !record.has_head());
  };
  const auto clean_up = [&](bool has_succeeded) { clean_up_stores(record, has_succeeded); };
  controller.emplace(paths, record, spawner, machines,
                     ControllerHooks{own_handle(), must_end, wait, step, report, clean_up});
  YETO_TRY(machines.hold_lease());
  YETO_ASSIGN(const int exit, machines.fenced() ? kExitFenced : controller->run());
  if (const HeadLease::State lease = machines.end_lease(); lease != HeadLease::State::kHeld) {
    return lease == HeadLease::State::kRevoked ? kExitFenced : kExitAwaitLease;
  }
  notify_of_leftovers(paths);
  if (record.has_head()) {
    await_collection(paths, record, machines, context);
  } else {
    if (!machines.store_end() && !machines.fenced() && has_ended(paths)) {
      store_known_end(paths, record);
    }
    release_output(paths, record);
    if (const auto state = read_state(paths); state && context.provider == nullptr) {
      remove_rescued(paths, record, *state);
    }
  }
  remove_renewed_login(paths);
  return exit;
}

void report_lost_controller(const RunPaths& paths) {
  refresh_controller_job(paths);
  const RunLook look = glance_at(paths);
  std::error_code problem;
  if ((look.phase_text() != "CONTROL_LOST" && !never_starts(look.controller_queue)) ||
      std::filesystem::exists(paths.down(), problem)) {
    return;
  }
  const std::filesystem::path reported = paths.root / "loss-reported";
  const Result<FileLock> lock = FileLock::take(reported.string() + ".lock", 0);
  const std::string controller = read_text_file(paths.controller_json()).value_or("");
  if (lock && read_text_file(reported) != controller && notify_now(paths)) {
    static_cast<void>(write_file_atomic(reported, controller));
  }
}

void watch_controller(const RunPaths& paths, const Context& context) {
  while (size_of(controller_queue_file(paths)) > 0 && !glance_at(paths).is_over()) {
    if (context.interrupted()) {
      return;
    }
    report_lost_controller(paths);
    context.sleep(5);  // Slurm can only be polled.
  }
  const Handle controller = read_controller(paths).value_or(Handle{});
  while (is_alive(controller)) {
    context.sleep(0.2);  // It is not our child, so we cannot wait for it.
  }
  if (!glance_at(paths).is_over()) {
    context.sleep(2);  // Whoever has killed it gets time to take the lock.
    // `yeto down --force` kills the controller, and then holds this lock until the run is over.
    static_cast<void>(lock_run(paths, 120 * kSecond));
    report_lost_controller(paths);
  }
}

}  // namespace yeto::fleet::ops
