// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/ending.h"

#include "yeto/fleet/plan/planner.h"
#include "yeto/fleet/spec/backups.h"

namespace yeto::fleet {
namespace {

void add_last_upload(const Job& job, const Island& island, double state_s, Ending& out) {
  const Copies& copies = job.copies;
  const double share =
      copies.discards_checkpoint ? 4 * job.exchange.values / job.checkpoint_bytes() : 1;
  out.upload_s = share * state_s;
  out.upload_usd = share * island.egress_usd;
  if (job.exchange.to_bucket) {
    const Slot slot = island.offer == nullptr ? island.slot : pinned_to(*island.offer, island.slot);
    const StorePath path =
        store_path(job, slot, copies.output.cloud.empty() ? copies.checkpoint : copies.output);
    out.upload_s += 8 * job.result_bytes() / (job.priors.link_used * path.link.up_bit_s);
    out.upload_usd += job.result_bytes() / kGb * path.up_usd_gb.value_or(0);
  }
}

// From the head, or from the bucket that the island has written to. Returns the seconds.
double add_download(const Job& job, double bytes, const Bucket& to, Ending& out) {
  const Bucket from =
      job.exchange.to_bucket ? job.copies.checkpoint : Bucket{job.syncer_cloud, job.syncer_region};
  if (from.cloud == "local") {
    return 0;
  }
  const Priors& priors = job.priors;
  const Reach reach = reach_of_bucket(to, from.cloud, from.region);
  const double bit_s = to.cloud.empty()          ? priors.link_own_bit_s
                       : reach == Reach::kRegion ? priors.link_region_bit_s
                       : reach == Reach::kCloud  ? priors.link_cloud_bit_s
                                                 : priors.link_internet_bit_s;
  const double seconds = 8 * bytes / (priors.link_used * bit_s);
  out.download_s += seconds;
  out.download_bytes += bytes;
  const std::optional<double> usd_gb = bucket_price(job, from.cloud, reach);
  out.download_usd += bytes / kGb * usd_gb.value_or(0);
  out.is_known = out.is_known && usd_gb;
  return seconds;
}

}  // namespace

Ending ending_of(const Job& job, const std::vector<const Island*>& islands,
                 const Figures& figures) {
  const Copies& copies = job.copies;
  Ending out;
  if (trains_alone(job.exchange.mode) && figures.together) {
    add_last_upload(job, *islands.front(), figures.together->upload_s, out);
  }
  if (job.exchange.to_bucket) {
    if (copies.output.cloud.empty()) {
      add_download(job, job.result_bytes(), copies.output, out);
    }
    return out;
  }
  out.result_s = add_download(job, job.result_bytes(), copies.output, out);
  const bool has_store = figures.backups.launcher_every_s == 0 && !job.has_temporary_bucket();
  if (!copies.discards_checkpoint && !(has_store && copies.checkpoint.cloud.empty())) {
    const double cuts = figures.rl ? figures.rl->trainers * job.snapshot_bytes() : 0;
    add_download(job, job.checkpoint_bytes() + cuts, has_store ? copies.checkpoint : Bucket{}, out);
  }
  return out;
}

double last_download_usd(const PlanRequest& request, const Figures& figures) {
  const double head_usd_h = request.head_usd_h + figures.storage.head_usd_h;
  return figures.ending.download_usd + figures.ending.download_s / kHour * head_usd_h;
}

double delivery_usd(const PlanRequest& request, const Figures& figures, double run_usd) {
  const double island_usd_h = figures.usd_h.value_or(0) / figures.islands;
  const double wait_s = std::min(figures.ending.result_s, result_wait_s(run_usd, island_usd_h));
  return last_download_usd(request, figures) + wait_s / kHour * island_usd_h;
}

}  // namespace yeto::fleet
