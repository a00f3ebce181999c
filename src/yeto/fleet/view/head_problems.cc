// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/view/head_problems.h"

#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/control/head_loss.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/control/stored_checkpoint.h"
#include "yeto/fleet/control/stored_cuts.h"
#include "yeto/fleet/relay/files.h"

namespace yeto::fleet {
namespace {

bool head_shares_host(const RunPaths& paths) {
  const RunRecord record = read_run_record(paths).value_or(RunRecord{});
  return std::ranges::any_of(record.islands, [&](const Slot& island) {
    return std::ranges::count(island.hosts, head_host(record)) > 0;
  });
}

}  // namespace

std::optional<bool> has_copy_of_training(const RunPaths& paths) {
  if (!is_far(paths) || !is_submitter(paths)) {
    return std::nullopt;
  }
  const Result<RunRecord> record = read_run_record(paths);
  if (!record || record->run_spec().places.checkpoint_copy ||
      (seats_with_cuts(*record) > 0 && record->run_spec().places.snapshots)) {
    return std::nullopt;
  }
  const CheckpointManifest checkpoint = local_checkpoint(paths).value_or(std::nullopt);
  bool has_state = checkpoint && checkpoint->state.global_step > 0;
  for (int seat = 0; seat < record->trainer_seats(); ++seat) {
    has_state = has_state || store::newest_snapshot_step(cuts_folder(paths, seat)) > 0;
  }
  return has_state;
}

RunProblem silent_head(const RunLook& look, const RunStatus& run) {
  const double heard = last_heard(run.paths);
  const std::string silence =
      heard > 0 ? "not responded for " + human_seconds(run.checked_at - heard) : "never responded";
  const std::optional<HeadFinding> finding = read_head_finding(run.paths);
  if (finding && finding->fate == HeadFate::kIdle) {
    return {"result_on_head",
            strf("the head node of {} has stopped, and the run is not downloaded from its disk yet",
                 run.name),
            {"to start it, download the run and terminate it: yeto status " + run.name,
             "to give up what only the head node has: " + discard_command(run.name, *finding)}};
  }
  RunProblem out{"head_silent",
                 strf("the controller of {} has {}; {}", run.name, silence,
                      finding ? finding->reason : "its current state is unknown"),
                 {"to ask it again: yeto status " + run.name}};
  if (size_of(look.paths.mirror()) > 0) {
    return out;
  }
  // Only the launching machine has a finding, and the keys for another head.
  if (finding && finding->fate != HeadFate::kUnknown) {
    out.next.push_back("to continue with a new head node: yeto launch --resume-run " + run.name);
  }
  const char* const billed = run.usd_h > 0 ? " (its machines may still be billed)" : "";
  if (!finding || finding->has_stopped()) {
    out.next.push_back(strf("to shut it down{} and keep only what is saved elsewhere: yeto down {}",
                            billed, run.name));
    if (finding && finding->fate == HeadFate::kLeaseExpired && head_shares_host(run.paths)) {
      out.next.back() += " --forget " + run.name;  // That island's end cannot be confirmed.
    }
  } else {
    out.next.push_back(strf("to shut it down{} and give up what only the head node has: {}", billed,
                            discard_command(run.name, *finding)));
  }
  return out;
}

}  // namespace yeto::fleet
