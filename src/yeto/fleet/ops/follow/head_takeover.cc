// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/follow/head_takeover.h"

#include "yeto/base/log.h"
#include "yeto/fleet/control/backup.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/control/head_loss.h"
#include "yeto/fleet/ops/controller/finished_head.h"
#include "yeto/fleet/ops/controller/notify.h"
#include "yeto/fleet/ops/follow/follow.h"
#include "yeto/fleet/ops/stop/stop.h"
#include "yeto/fleet/providers/local.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/relay/renewed_login.h"
#include "yeto/fleet/view/run_look.h"

namespace yeto::fleet::ops {
namespace {

constexpr Nanos kBackupRetry = 15 * kSecond;
// Each attempt to collect a run keeps its head up and billed.
constexpr int kFailedDownloadsMax = 40;
constexpr int kFailedWakesMax = 5;

bool is_going_down(const RunPaths& paths) {
  std::error_code problem;
  return std::filesystem::exists(paths.down(), problem);
}

// On a thread and a connection of its own, since a download may take longer than a lease.
class BackupThread {
 public:
  BackupThread(const RunPaths& paths, const RunRecord& record)
      : thread_([this, paths, record] { run(paths, record); }) {}
  ~BackupThread() { ended_ = true; }

 private:
  void run(const RunPaths& paths, const RunRecord& record) const {
    Follower follower(paths, record);
    const RelayCall call = [&](const Request& request) -> Result<Reply> {
      return ended_ ? fail(ErrorCode::kClosed, "the backup was cancelled") : follower.call(request);
    };
    for (Nanos due = 0; !ended_; sleep_seconds(0.1)) {
      // Wall time, so that a machine that has slept makes a backup when it wakes.
      if (from_seconds(wall_now()) >= due) {
        const bool saved = back_up_run(paths, record, call).has_value();
        const Nanos pause = saved ? launcher_backup_interval(paths, record) : kBackupRetry;
        due = from_seconds(wall_now()) + pause;
      }
    }
  }

  std::atomic<bool> ended_ = false;
  JoiningThread thread_;
};

Status replace_head(const RunPaths& paths, LostHead& lost, const HeadFinding& finding,
                    const Context& context) {
  YETO_TRY(lost.retire(finding, kHeadTeardown));
  YETO_ASSIGN(const RunRecord before, read_run_record(paths));
  static_cast<void>(Follower(paths, before).follow(ControlStore::Depth::kState));
  if (has_ended(paths)) {
    context.say("the run had already ended on its head node\n");
    return Unit{};
  }
  context.say(strf("replacing the head node: {}\n", finding.reason));
  YETO_ASSIGN(const RunRecord record, lost.prepare_successor(finding));
  const auto is_wanted = [&] { return !context.interrupted() && !is_going_down(paths); };
  return Follower(paths, record).start_head(Follower::Head::kSuccessor, is_wanted);
}

// Follows the heads of one record of the run. The caller of step() holds the run's lock.
class HeadWatch {
 public:
  HeadWatch(const RunPaths& paths, const RunRecord& record, const Context& context)
      : paths_(paths), record_(record), context_(context), follower_(paths, record) {}

  // A resumed run may have another head and another output.
  bool follows(const RunRecord& record) const {
    return record.resumed == record_.resumed &&
           record.run_spec().head.slot.place() == record_.run_spec().head.slot.place();
  }

  // The head then stops by itself, and the next command starts another follower.
  bool gives_up() const {
    return head_can_stop(record_) &&
           (failed_downloads_ >= kFailedDownloadsMax || failed_wakes_ >= kFailedWakesMax);
  }

  Result<Succession> step() {
    const Status followed = follower_.follow(ControlStore::Depth::kState);
    if (follower_.head_answered()) {
      lost_.reset();
      was_stopped_ = false;
      if (!backups_) {
        backups_.emplace(paths_, record_);
      }
      YETO_TRY(is_going_down(paths_) ? follower_.ask_down() : Unit{});
      if (!followed && (has_ended(paths_.far()) || followed.error().code == ErrorCode::kDelivery)) {
        failed_downloads_ += 1;
        return fail(followed.error());
      }
      return Succession::kWait;
    }
    return has_ended(paths_) ? Succession::kWait : handle_silence(followed);
  }

 private:
  Result<Succession> handle_silence(const Status& followed) {
    LostHead& lost = lost_ ? *lost_ : lost_.emplace(paths_, record_);
    const HeadFinding finding = lost.examine();
    if (finding.fate == HeadFate::kIdle) {
      backups_.reset();
      const Status collected = lost.retire(finding, kHeadTeardown);
      failed_wakes_ += collected ? 0 : 1;
      YETO_TRY(collected);
      return Succession::kWait;
    }
    // A head leaves by itself once its store has the end, so the store must have been read.
    YETO_TRY(record_.has_control_store() ? followed : Unit{});
    // A cloud must say it twice, because its answers lag.
    if (!std::exchange(was_stopped_, finding.has_stopped()) || !was_stopped_ ||
        is_going_down(paths_)) {
      return Succession::kWait;
    }
    backups_.reset();
    YETO_ASSIGN(const HeadLoss loss, lost.describe_loss());
    const Succession decision = decide_succession(loss);
    if (decision == Succession::kReplace) {
      YETO_TRY(replace_head(paths_, lost, finding, context_));
    }
    return decision;
  }

  const RunPaths paths_;
  const RunRecord record_;
  const Context& context_;
  Follower follower_;
  std::optional<BackupThread> backups_;
  std::optional<LostHead> lost_;  // While the head is silent.
  bool was_stopped_ = false;
  int failed_downloads_ = 0;
  int failed_wakes_ = 0;
};

Status end_headless_run(const RunPaths& paths, const Context& context) {
  YETO_TRY(tear_down(paths, {.lost_head = true}, context));
  notify_now(paths);
  return Unit{};
}

// A head that could not be terminated is paid for, and nobody may be looking.
void end_leftover_head(const RunPaths& paths, const RunRecord& record, const Context& context) {
  const auto incomplete = [&] {
    return read_state(paths).value_or(StoredState{}).state == RunState::kTeardownIncomplete;
  };
  for (int tries = 0; tries < 100 && incomplete(); ++tries) {
    if (const auto lock = lock_run(paths, 0);
        lock && Follower(paths, record).end_head(30 * kSecond) == std::vector<std::string>()) {
      break;
    }
    // An outage of the provider may take long to end.
    context.sleep(10 * seconds(record.run_spec().timeouts.poll));
  }
}

}  // namespace

Status follow_head(const RunPaths& paths, const Context& context) {
  YETO_ASSIGN(RunRecord record, read_run_record(paths));
  // The process that followed the previous head either continues or is about to exit.
  const auto alone = lock_run(paths.far(), 5 * kSecond);
  if (!alone) {
    return alone.error().code == ErrorCode::kNameTaken ? Status() : fail(alone.error());
  }
  context.sleep(1);  // The command that has started this process gets the run's lock first.
  // These are the problems that the head cannot report.
  const Notifier notifier(paths, {"head_silent", "teardown_incomplete"});
  std::optional<HeadWatch> watch;
  std::string trouble;
  while (is_far(paths) && !(watch && watch->gives_up())) {
    refresh_login(paths, context);
    Result<Succession> decision = Succession::kWait;
    // Under the lock: who has it may be about to start the next head, or fail to end this one.
    if (const auto lock = lock_run(paths, 0)) {
      // A head that has never answered belongs to the launch that starts it.
      if (has_ended(paths) || last_heard(paths) == 0) {
        break;
      }
      record = read_run_record(paths).value_or(record);
      if (!watch || !watch->follows(record)) {
        watch.emplace(paths, record, context);
      }
      decision = watch->step();
    }
    if (decision == Succession::kEndRun) {
      decision = end_headless_run(paths, context).map([](Unit) { return Succession::kEndRun; });
    }
    if (!decision && std::exchange(trouble, decision.error().what) != decision.error().what) {
      log(LogLevel::kWarn, "follower", "{}", trouble);
    }
    context.sleep(std::min(kLeaseRenewS, seconds(record.run_spec().timeouts.poll)));
  }
  watch.reset();
  end_leftover_head(paths, record, context);
  if (has_ended(paths)) {
    remove_renewed_login(paths);
  }
  return Unit{};
}

Status start_follower(const RunPaths& paths, const Context& context) {
  YETO_TRY(spawn_detached({context.program, "_follow", paths.root.string()},
                          paths.far().root / "follow.log"));
  return Unit{};
}

void restart_followers(const Context& context) {
  if (!variable("YETO_NODE").empty()) {
    return;  // A node's processes end with it.
  }
  for (const RunPaths& paths : context.registry.list()) {
    const bool needs_one = is_submitter(paths) && last_heard(paths) > 0 && !has_ended(paths) &&
                           size_of(paths.mirror()) == 0 && !glance_at(paths).moved;
    if (!needs_one || !lock_run(paths.far(), 0)) {
      continue;
    }
    if (const Status started = start_follower(paths, context); !started) {
      context.say(strf("warning: nothing backs up {} or releases its head node: {}\n",
                       paths.root.string(), started.error().what));
    }
  }
}

Status replace_silent_head(const RunPaths& paths, const Context& context) {
  std::error_code problem;
  std::filesystem::remove(paths.down(), problem);  // Of a `yeto down` that has kept the head.
  for (int turn = 0; !context.interrupted(); ++turn) {
    const auto lock = lock_run(paths, kSecond);
    if (lock) {
      YETO_ASSIGN(const RunRecord record, read_run_record(paths));
      Follower follower(paths, record);
      static_cast<void>(follower.follow(ControlStore::Depth::kLogs));
      if (follower.head_answered()) {
        return Unit{};
      }
      if (has_ended(paths)) {
        return fail(ErrorCode::kConflict, "the run has just ended", "",
                    "to see how: yeto status " + record.name);
      }
      LostHead lost(paths, record);
      return replace_head(paths, lost, lost.examine(), context);
    }
    if (lock.error().code != ErrorCode::kNameTaken) {
      return fail(lock.error());
    }
    if (turn == 5) {
      context.say("waiting for the background process that checks or replaces the head node\n");
    }
  }
  return fail(ErrorCode::kClosed, "the launch was interrupted");
}

}  // namespace yeto::fleet::ops
