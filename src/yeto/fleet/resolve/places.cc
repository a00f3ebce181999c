// SPDX-License-Identifier: Apache-2.0
// Where a run reads and keeps things: its stores, the commits of its inputs, and W&B.
#include "yeto/base/words.h"
#include "yeto/config/conditions.h"
#include "yeto/data/rows/sources.h"
#include "yeto/fleet/control/control_store.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/resolve/rules.h"
#include "yeto/fleet/spec/lasting_place.h"
#include "yeto/fleet/spec/run_place.h"

namespace yeto::fleet {
namespace {

void choose_control_store(Draft& run) {
  const std::string place = default_control_store(run.flags());
  const std::optional<Status>& tested = run.facts.control_store;
  if (place.empty()) {
    return;
  }
  if (tested && !*tested && tested->error().code != ErrorCode::kUnreachable) {
    run.notes.push_back(strf("the run gets no --control-store in your bucket ({}: {})", place,
                             tested->error().what));
    return;
  }
  run.set("control-store", place);
  if (!run.facts.only_plans) {
    run.notes.push_back(strf(
        "--control-store {}: the run keeps its state and checkpoint there, so that it survives the "
        "loss of any machine{}",
        place, tested ? "" : ", if that store has create-only writes"));
  }
}

// Uploads are free only within a region, so the head node must not choose its own.
std::string pin_head_region(Draft& run) {
  const Slot head = head_offer(run.record).slot;
  if (!head.region.empty()) {
    return head.region;
  }
  const Slot first = machines_for(run.record, 0).front();
  const std::string usual = head.cloud == "aws" ? "us-west-2" : "us-central1";
  const std::string region =
      first.cloud == head.cloud && !first.region.empty() ? first.region : usual;
  run.set("syncer-region", strf("{}/{}", head.cloud, region));
  return region;
}

}  // namespace

void choose_stores(Draft& run) {
  if (gets_default_stores(run.flags()) && !run.flags().has("control-store")) {
    choose_control_store(run);
  }
  use_default_rl_store(run.flags());
}

void assign_folder(RunRecord& record, const RunPaths& paths) {
  FlagValues& flags = record.flags;
  if (flags.has("resume-from")) {
    flags.set("resume-from", {paths.parent().string(), "", "rule"});
  }
  if (flags.has("control-store") && !flags.given("checkpoint-copy")) {
    flags.set("checkpoint-copy", {checkpoint_url(record), "", "rule"});
  }
}

// Where W&B's own variable forbids uploads, only --wandb-mode allows them.
void choose_wandb_mode(Draft& run) {
  const std::string& mode = run.facts.wandb_mode;
  if (run.flags().on("wandb") && !mode.empty() && mode != "online" &&
      !run.flags().given("wandb-mode")) {
    run.set("wandb-mode", "offline");
    run.notes.push_back(strf("WANDB_MODE is {}: --wandb-mode offline", mode));
  }
}

// Pins Hub models and datasets to the checked commits, so that a restarted island reads the same.
void pin_sources(Draft& run, const LearnerCheck& check) {
  FlagTexts pins;
  if (!check.model_revision.empty()) {
    pins.push_back({"model-revision", check.model_revision});
  }
  if (!check.teacher_revision.empty()) {
    run.set("teacher-revision", check.teacher_revision);
  }
  auto next = check.source_revisions.begin();
  for (const FlagName flag : FlagNames{"data", "val-data"}) {
    std::string lines;
    for (std::string text : run.flags().list(flag)) {
      const std::string commit = next == check.source_revisions.end() ? "" : *next++;
      if (!commit.empty() && run.flags().has("data-revision")) {
        pins.push_back({"data-revision", commit});
      } else if (const auto source = data::parse_source(text); source && !commit.empty()) {
        text = data::text_at_commit(*source, commit);
      }
      lines += (lines.empty() ? "" : "\n") + text;
    }
    if (!lines.empty()) {
      pins.push_back({flag, lines});
    }
  }
  run.flags() = with_spelling(run.flags(), pins);
}

// Gives the work of a run with a rented head node a place that outlives its machines, or refuses a
// head node that could be billed without limit.
Checked choose_lasting_place(Draft& run) {
  RunRecord& record = run.record;
  FlagValues& flags = record.flags;
  const Slot head = head_offer(record).slot;
  if (run.facts.bucket_id.empty() || !record.has_head() || !head.is_rented()) {
    return Unit{};
  }
  if (wants_temporary_bucket(flags) && can_create_bucket(head.cloud)) {
    const std::string url = temporary_bucket_url(head.cloud, run.facts.bucket_id);
    run.set("control-store", url);
    run.creates_bucket = true;
    run.notes.push_back(
        strf("the temporary bucket {} in {} keeps the checkpoint, in case the head node is lost; "
             "it is deleted once this machine has downloaded the run",
             url, pin_head_region(run)));
  }
  if (flags.has("control-store") || catalogue().cloud(head.cloud)->head_stops ||
      flags.text("max-cost") == "none") {
    return Unit{};
  }
  return fail(flag_error(
      ErrorCode::kCloudRule, "--control-store",
      strf("a head node on {} needs a bucket as --control-store", head.cloud),
      strf("that cloud cannot stop a machine, so the head node would hold the checkpoint for "
           "{:.2f} $ per day until this machine downloads it, beyond any cost limit",
           24 * head_offer(record).usd_h),
      {"add --control-store s3://BUCKET/runs, or choose another cloud with --syncer-region",
       "or accept that with --max-cost none"}));
}

}  // namespace yeto::fleet
