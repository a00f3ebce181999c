// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/controller/controller_job.h"

#include <signal.h>

#include <cmath>

#include "yeto/artifact/send.h"
#include "yeto/base/log.h"
#include "yeto/base/words.h"
#include "yeto/fleet/control/inputs.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/control/wandb.h"
#include "yeto/fleet/ops/controller/controller.h"
#include "yeto/fleet/providers/local.h"
#include "yeto/fleet/providers/providers.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/resolve/resolve.h"
#include "yeto/fleet/run/journal.h"
#include "yeto/fleet/run/location.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/fleet/view/run_look.h"

namespace yeto::fleet::ops {
namespace {

namespace fs = std::filesystem;

constexpr std::uint64_t kFailedJobsMax = 5;
constexpr Nanos kHealthyJob = 600 * kSecond;  // A job that lives this long has not failed.
constexpr Nanos kSyncerExit = 6 * kSecond;    // From its first signal.
constexpr Nanos kQueuePoll = 15 * kSecond;

// A resumed run has a chain of its own, which the last job of the previous one cannot cancel.
JobChain chain_of(const RunRecord& record) {
  const std::string run = rent_config(record).run;
  return {controller_slot(record), run, strf("{}-controller-{}", run, record.resumed)};
}

// It has a line for each job in a row that has started and not yet proved healthy.
fs::path failed_jobs_file(const RunPaths& paths) { return paths.controller_job() / "failures"; }

// Slurm stores a job's environment, so the controller's secrets are in this file.
fs::path job_variables_file(const RunPaths& paths, const RunRecord& record) {
  return paths.security() / strf("controller-job-{}", record.resumed);
}

Status store_job_variables(const RunPaths& paths, const RunRecord& record) {
  std::vector<std::string> all = secrets_for(Holder::kHead, record.run_spec());
  std::ranges::copy(find_wandb_login(record, false).value_or(WandbLogin{}).variables,
                    std::back_inserter(all));
  for (const char* name : {"AWS_PROFILE", "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE",
                           "GOOGLE_APPLICATION_CREDENTIALS", "YETO_NODE_TIMEOUT_S"}) {
    if (!variable(name).empty()) {
      all.push_back(strf("{}={}", name, variable(name)));
    }
  }
  std::string text;
  for (const std::string& one : all) {
    text += one + '\0';
  }
  return put_file(job_variables_file(paths, record), text, 0600);
}

Status submit_next_job(const RunPaths& paths, const RunRecord& record) {
  YETO_TRY(Providers().slurm.extend(chain_of(record),
                                    {"yeto", "_controller", paths.root.string(), "--job"},
                                    paths.controller_log()));
  return put_file(controller_queue_file(paths), "its next Slurm job");
}

// Without cgroups, Slurm does not end the processes that a controller leaves behind.
void stop_left_processes(const RunPaths& paths, const Context& context) {
  LocalSpawner spawner;
  std::vector<Recorded> left =
      recorded_processes(read_journal(paths.journal()).value_or(std::vector<JournalEntry>()));
  const auto has_ended = [&](const Recorded& one) {
    return one.handle.pid == 0 || !one.belongs_to(paths) || spawner.is_gone(one.handle);
  };
  for (const Force force : {Force::kAsk, Force::kKill}) {
    // Slurm may have signalled the syncer already, and a second signal would cost its checkpoint.
    for (const Nanos end = monotonic_now() + kSyncerExit; !left.empty() && monotonic_now() < end;) {
      context.sleep(0.1);  // They are not our children, so we cannot wait for them.
      std::erase_if(left, has_ended);
    }
    for (const Recorded& one : left) {
      spawner.signal(one.handle, force);
    }
  }
}

class ControllerJob {
 public:
  ControllerJob(const RunPaths& paths, const RunRecord& record, const Context& context)
      : paths_(paths), record_(record), context_(context) {}

  Status run() {
    if (!is_needed()) {
      return end_chain();
    }
    if (size_of(failed_jobs_file(paths_)) >= kFailedJobsMax) {
      YETO_TRY(end_chain());
      YETO_TRY(put_file(controller_queue_file(paths_), ""));
      context_.sleep(kHeartbeatLapseS -
                     std::min(kHeartbeatLapseS, wall_now() - last_heartbeat(paths_)));
      report_lost_controller(paths_);
      return fail(ErrorCode::kSetup,
                  strf("the controller's job has failed {} times in a row", kFailedJobsMax), "",
                  "fix the cause above, then: yeto launch --resume-run " + record_.name);
    }
    log(LogLevel::kInfo, "controller", "Slurm job {} has started on {}", variable("SLURM_JOB_ID"),
        variable("SLURMD_NODENAME"));
    YETO_TRY(append_to(failed_jobs_file(paths_), "\n"));
    ensure_successor();
    // A job on a node that Slurm has given up may still be alive.
    YETO_TRY(lock_run(paths_, 4 * kClaimLapse));
    YETO_TRY(FileLock::take_existing(paths_.checkpoint(), 4 * kClaimLapse));
    YETO_TRY(supervise());
    if (!is_needed()) {
      return end_chain();
    }
    stop_left_processes(paths_, context_);
    ensure_successor();
    return Unit{};
  }

 private:
  bool is_needed() const {
    const RunLook look = look_at(paths_);
    std::error_code problem;
    return !look.is_over() && look.state_text() != "TEARDOWN_INCOMPLETE" &&
           !fs::exists(paths_.down(), problem) &&
           (!look.record || look.record->resumed == record_.resumed);
  }

  // Only once, so that cancelling both jobs ends the chain.
  void ensure_successor() {
    const Status submitted = has_successor_ ? Unit{} : submit_next_job(paths_, record_);
    has_successor_ = submitted.has_value();
    if (!submitted) {
      log(LogLevel::kWarn, "controller", "cannot submit the controller's next job yet: {}",
          submitted.error().what);
    }
  }

  Status supervise() {
    YETO_ASSIGN(const std::string text, read_text_file(job_variables_file(paths_, record_)));
    std::vector<std::string> variables = split(text, '\0');
    variables.pop_back();
    YETO_ASSIGN(
        ChildProcess controller,
        ChildProcess::start({.argv = {context_.program, "_controller", paths_.root.string()},
                             .env = std::move(variables),
                             .streams = ChildStreams::kLogFile,
                             .log_file = paths_.controller_log()}));
    const Nanos begun = monotonic_now();
    Nanos next_try = begun + 4 * kQueuePoll;
    bool is_healthy = false;
    // Polls, because signals and the queue need attention while the controller runs.
    for (bool has_ended = false; !has_ended; context_.sleep(0.5)) {
      has_ended = controller.poll().has_value();
      if (context_.interrupted() && !has_ended) {
        ::kill(controller.pid(), SIGTERM);
      }
      // A time limit or a preemption is no failure, unless it leaves no time to work.
      const Nanos enough = context_.interrupted() ? kHealthyJob / 10 : kHealthyJob;
      if (!is_healthy && monotonic_now() - begun > enough) {
        is_healthy = put_file(failed_jobs_file(paths_), "").has_value();
      }
      if (monotonic_now() >= next_try) {
        next_try += 4 * kQueuePoll;
        ensure_successor();
      }
    }
    return Unit{};
  }

  Status end_chain() const {
    std::error_code problem;
    fs::remove(job_variables_file(paths_, record_), problem);
    return Providers().slurm.cancel_waiting(chain_of(record_));
  }

  const RunPaths& paths_;
  const RunRecord& record_;
  const Context& context_;
  bool has_successor_ = false;
};

}  // namespace

Slot controller_slot(const RunRecord& record) {
  return parse_controller_job(record.run_spec().head.slurm_job).value_or(Slot{.cloud = "slurm"});
}

Status submit_controller_job(const RunPaths& paths, const RunRecord& record,
                             const Context& context) {
  std::error_code absent;
  fs::remove(paths.down(), absent);  // Of a `yeto down` that has failed.
  YETO_TRY(store_job_variables(paths, record));
  YETO_TRY(put_file(failed_jobs_file(paths), ""));
  YETO_TRY(submit_next_job(paths, record));
  if (const auto queue = Providers().slurm.describe(chain_of(record)); queue && !queue->empty()) {
    context.say(strf("the controller is {}\n", *queue));
  }
  return Unit{};
}

Status run_controller_job(const RunPaths& paths, const Context& context) {
  YETO_ASSIGN(const RunRecord record, read_run_record(paths));
  return record.has_controller_job() ? ControllerJob(paths, record, context).run() : Unit{};
}

void refresh_controller_job(const RunPaths& paths) {
  // Commands that follow a run call this several times a second, which Slurm's users must not do.
  thread_local std::map<fs::path, Nanos> next_query;
  if (size_of(controller_queue_file(paths)) == 0 || monotonic_now() < next_query[paths.root] ||
      glance_at(paths).controller_queue.empty()) {
    return;
  }
  next_query[paths.root] = monotonic_now() + kQueuePoll;
  if (const Result<RunRecord> record = read_run_record(paths)) {
    const Result<std::string> queue = Providers().slurm.describe(chain_of(*record));
    static_cast<void>(
        put_file(controller_queue_file(paths),
                 queue ? *queue : "a job in an unknown state: " + queue.error().what));
  }
}

Status cancel_controller_jobs(const RunPaths& paths, const RunRecord& record) {
  static_cast<void>(put_file(paths.down(), ""));  // For a job that starts meanwhile.
  YETO_TRY(Providers().slurm.cancel_all(chain_of(record)));
  std::error_code problem;
  fs::remove(job_variables_file(paths, record), problem);
  fs::remove(controller_queue_file(paths), problem);
  return Unit{};
}

}  // namespace yeto::fleet::ops
