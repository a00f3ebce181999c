// SPDX-License-Identifier: Apache-2.0
// Writes the folder of a confirmed launch, and starts its controller.

#include <algorithm>
#include <thread>

#include "yeto/artifact/draft.h"
#include "yeto/artifact/private_text.h"
#include "yeto/artifact/send.h"
#include "yeto/fleet/control/boot.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/control/handover.h"
#include "yeto/fleet/control/inputs.h"
#include "yeto/fleet/control/job_files.h"
#include "yeto/fleet/control/newer_login.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/control/temporary_bucket.h"
#include "yeto/fleet/ops/checks/input_checks.h"
#include "yeto/fleet/ops/controller/controller_job.h"
#include "yeto/fleet/ops/controller/notify.h"
#include "yeto/fleet/ops/follow/head_takeover.h"
#include "yeto/fleet/ops/launch/launch.h"
#include "yeto/fleet/ops/launch/output_claim.h"
#include "yeto/fleet/ops/offline.h"
#include "yeto/fleet/ops/resume/parent.h"
#include "yeto/fleet/ops/resume/resume.h"
#include "yeto/fleet/ops/stop/stop.h"
#include "yeto/fleet/providers/local.h"
#include "yeto/fleet/providers/process.h"
#include "yeto/fleet/run/delivery.h"
#include "yeto/fleet/run/location.h"
#include "yeto/fleet/run/ulid.h"
#include "yeto/fleet/view/line_reader.h"

namespace yeto::fleet::ops {
namespace {

constexpr double kControllerTimeoutS = 10;
constexpr double kStoreTimeoutS = 120;  // The controller may ask a store or a login service first.

Status fill_folder(Launch& launch, const Registry& registry) {
  RunRecord& record = launch.record;
  const RunPaths& paths = launch.paths;
  YETO_TRY(write_secrets(paths, static_cast<int>(record.islands.size())));
  YETO_TRY(launch.start ? keep_parent(*launch.start, paths) : Unit{});
  YETO_TRY(launch.check.code
               ? artifact::copy_files(RunPaths{launch.check.code->path()}.code(), paths.code())
               : Unit{});
  assign_folder(record, paths);
  YETO_TRY(write_run_record(paths, record));
  YETO_TRY(write_location(paths));
  if (record.has_nodes()) {
    YETO_TRY(write_credentials(paths, record));
    YETO_TRY(stage_inputs(paths, record));
  }
  YETO_TRY(record.offers.empty() ? Unit{} : make_wheels(paths));
  YETO_TRY(note_first_login(paths, record));
  if (record.flags.has("control-store")) {
    YETO_TRY(launch.creates_bucket ? create_temporary_bucket(paths, record)
                                   : claim_name(paths, record));
  }
  return registry.link_newest(record.name, paths);
}

// The result will have only the digests of these, and may be written on another machine.
void keep_private_texts(const FlagValues& flags) {
  for (const config::FlagName flag : config::FlagNames{"model", "system-prompt"}) {
    if (flags.has(flag)) {
      artifact::keep_text(flags.text(flag));
    }
  }
  for (const std::string& file : flags.list("model-file")) {
    artifact::keep_text(file);
  }
}

Status create_run(Launch& launch, const Registry& registry) {
  if (!is_kept_offline()) {
    YETO_TRY(artifact::reserve_repository(launch.record.output, send_options(launch.record.flags),
                                          launch.result_bytes_min()));
  }
  keep_private_texts(launch.record.flags);
  YETO_ASSIGN(launch.paths, registry.create(launch.record.name, launch.record.run_id));
  Status filled = fill_folder(launch, registry);
  if (std::error_code problem; !filled) {
    static_cast<void>(release_temporary_bucket(launch.paths, BucketContents::kDiscard));
    std::filesystem::remove_all(launch.paths.root, problem);
  }
  return filled;
}

Status start_head(const Launch& launch, const Context& context) {
  const RunPaths& paths = launch.paths;
  if (launch.kind == Launch::Kind::kTakeOver) {
    YETO_TRY(replace_silent_head(paths, context));
  } else {
    YETO_ASSIGN(const FileLock lock, lock_run(paths, 60 * kSecond));
    const auto is_wanted = [&] { return !context.interrupted(); };
    RunRecord record = launch.record;
    YETO_TRY(launch.kept ? take_kept_machines(*launch.kept, paths, record) : Unit{});
    const auto which = launch.kept ? Follower::Head::kKept : Follower::Head::kFirst;
    YETO_TRY(Follower(paths, record).start_head(which, is_wanted));
  }
  return start_follower(paths, context);
}

// The controller has the run once it has written a state.
Status start_local_controller(const Launch& launch, const Context& context) {
  const RunPaths& paths = launch.paths;
  const auto writes = [&] { return read_state(paths).value_or(StoredState{}).seq; };
  const std::uint64_t before = writes();
  std::vector<std::string> argv = {context.program, "_controller", paths.root.string()};
  if (launch.waits) {
    argv.emplace_back("--signal-stops");
  }
  YETO_ASSIGN(const Handle controller, spawn_detached(argv, paths.controller_log()));
  const bool is_slow = launch.record.flags.has("control-store") || !launch.record.offers.empty();
  const Nanos end = monotonic_now() + from_seconds(is_slow ? kStoreTimeoutS : kControllerTimeoutS);
  while (monotonic_now() < end && is_alive(controller) && writes() <= before) {
    touch_heartbeat(paths);  // Until the controller does.
    context.sleep(0.02);
  }
  if (writes() > before) {
    return Unit{};
  }
  LocalSpawner().signal(controller, Force::kKill);
  return fail(ErrorCode::kUnreachable, "the controller did not start",
              paths.controller_log().string(),
              "the end of its log: " + last_lines(paths.controller_log(), 5));
}

Status start_control(const Launch& launch, const Context& context) {
  const RunRecord& record = launch.record;
  // A launch that was killed during its downloads has left no controller.
  if (launch.kind != Launch::Kind::kTakeOver ||
      !(record.has_head() || read_controller(launch.paths))) {
    YETO_TRY(fetch_for_jobs(launch.paths, record, [&](const std::string& text) {
      context.say(text);
      return !context.interrupted();
    }));
  }
  if (record.has_head()) {
    return start_head(launch, context);
  }
  const RunPaths& paths = launch.paths;
  YETO_TRY(record.has_controller_job() ? submit_controller_job(paths, record, context)
                                       : start_local_controller(launch, context));
  if (!launch.waits && !read_text_file(paths.notify_target()).value_or("").empty()) {
    static_cast<void>(spawn_detached(
        {context.program, "_controller", paths.root.string(), "--watch"}, paths.controller_log()));
  }
  return Unit{};
}

}  // namespace

Status write_run(Launch& launch, const Context& context) {
  if (launch.kind == Launch::Kind::kTakeOver) {
    return store_notify_target(launch.paths, context.notify);
  }
  if (launch.kind == Launch::Kind::kDeliver) {
    return deliver_again(launch);
  }
  const Registry& registry = context.registry;
  RunRecord& record = launch.record;
  YETO_ASSIGN(const FileLock lock, registry.lock_claims());
  if (const std::optional<FlagError> busy = busy_name(registry, record.name)) {
    return fail(busy->code, strf("{} ({})", busy->what, busy->why), "", busy->hints.front());
  }
  if (const std::optional<Claim> stale = registry.read_claim(record.name)) {
    YETO_TRY(registry.release(record.name, stale->run_id));
  }
  const bool is_new = launch.kind == Launch::Kind::kNew;
  if (is_new) {
    record.run_id = make_ulid();
    record.created_at = wall_now();
  } else {
    YETO_ASSIGN(launch.paths, registry.adopt(record.name, record.run_id, launch.paths));
  }
  YETO_TRY(claim_output(record, registry));
  const std::string folder = is_new ? strf("{}.{}", record.name, run6(record.run_id))
                                    : launch.paths.root.filename().string();
  YETO_TRY(registry.claim(record.name, {record.run_id, folder, own_handle(), wall_now()}));
  Status written = is_new ? create_run(launch, registry) : reopen_run(launch, context);
  written = written ? store_notify_target(launch.paths, context.notify) : written;
  if (!written) {
    artifact::release_prefix(record.output, record.run_id);
    YETO_TRY(registry.release(record.name, record.run_id));
  }
  return written;
}

Status start_run(const Launch& launch, const Context& context) {
  const RunRecord& record = launch.record;
  if (launch.kind == Launch::Kind::kDeliver) {
    return Unit{};
  }
  Status started = start_control(launch, context);
  if (started) {
    return started;
  }
  if (launch.kind == Launch::Kind::kTakeOver) {
    context.say(strf("the run may still have machines; see: yeto status {}\n", record.name));
    return started;
  }
  if (launch.kind == Launch::Kind::kResume && keeps_job_snapshots(record) && !record.has_head()) {
    // A teardown would remove the snapshots.
    context.say(strf("to try again: yeto launch --resume-run {}\n", record.name));
    return started;
  }
  // After Ctrl-C the user decides. If nobody can answer, nothing is terminated.
  if (context.interrupted() && !launch.waits && record.has_head() &&
      !context
           .ask({}, strf("\nthe head node ({}) and islands may be running; terminate "
                         "them now, or later with yeto down {}\n",
                         head_offer(record).slot.text(), record.name))
           .value_or(false)) {
    return started;
  }
  if (const Status ended = tear_down(launch.paths, {}, context); !ended) {
    context.say(ended.error().text());
    return started;
  }
  StoredState state = read_state(launch.paths).value_or(StoredState{});
  state.state = RunState::kFailed;
  state.exit = error_exit_code(started.error().code);
  state.error = started.error().what;
  YETO_TRY(write_next_state(launch.paths, state));
  return started;
}

}  // namespace yeto::fleet::ops
