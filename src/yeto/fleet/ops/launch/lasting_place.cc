// SPDX-License-Identifier: Apache-2.0
// Gives the work of a run with a rented head node a place that outlives its machines.
#include "yeto/fleet/spec/lasting_place.h"

#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/ops/controller/finished_head.h"
#include "yeto/fleet/ops/launch/launch_steps.h"
#include "yeto/fleet/run/ulid.h"

namespace yeto::fleet::ops {
namespace {

// Uploads are free only within a region, so the head node must not choose its own.
std::string pin_head_region(RunRecord& record) {
  const Slot head = head_offer(record).slot;
  if (!head.region.empty()) {
    return head.region;
  }
  const Slot first = machines_for(record, 0).front();
  const std::string usual = head.cloud == "aws" ? "us-west-2" : "us-central1";
  const std::string region =
      first.cloud == head.cloud && !first.region.empty() ? first.region : usual;
  set_by_rule(record.flags, "syncer-region", strf("{}/{}", head.cloud, region));
  return region;
}

}  // namespace

Checked settle_lasting_place(Launch& launch) {
  RunRecord& record = launch.record;
  FlagValues& flags = record.flags;
  const Slot head = head_offer(record).slot;
  if (!record.has_head() || !head.is_rented()) {
    return Unit{};
  }
  if (wants_temporary_bucket(flags) && can_create_bucket(head.cloud)) {
    const std::string url = temporary_bucket_url(head.cloud, make_ulid());
    set_by_rule(flags, "control-store", url);
    launch.creates_bucket = true;
    launch.notes.push_back(
        strf("the temporary bucket {} in {} keeps the checkpoint, in case the head node is lost; "
             "it is deleted once this machine has downloaded the run",
             url, pin_head_region(record)));
  }
  if (flags.has("control-store") || head_can_stop(record) || flags.text("max-cost") == "none") {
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

}  // namespace yeto::fleet::ops
