// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/backup_traffic.h"

#include <numeric>

#include "yeto/fleet/spec/backups.h"

namespace yeto::fleet {

BackupFigures backup_figures(const Job& job, const std::vector<const Island*>& islands,
                             const BackupLoad& load) {
  const Copies& copies = job.copies;
  const bool merges = load.merge_every_s > 0;
  const Slot& first = islands.front()->slot;
  // Such an island has all of the state, and trains on with the next head.
  const bool outlives_head = (trains_alone(job.exchange.mode) || !merges) &&
                             (first.is_slurm() || can_keep_backup(first, copies.head_host));
  BackupFigures out;
  out.at_risk_s = outlives_head ? 0 : copies.checkpoint_every_s;
  if (!copies.backups || job.has_temporary_bucket() ||
      (!copies.checkpoint.cloud.empty() && Slot{.cloud = job.syncer_cloud}.is_rented())) {
    return out;
  }
  const double gb = job.checkpoint_bytes() / kGb;
  // Only files that have changed are downloaded again.
  const auto add_checkpoints = [&](double usd_gb, double every_s) {
    if (merges) {
      out.usd_h +=
          gb * usd_gb * kHour / std::max({every_s, load.merge_every_s, copies.checkpoint_every_s});
    }
  };

  std::vector<double> prices;
  for (const Island* island : islands) {
    if ((!trains_alone(job.exchange.mode) || first.nodes > 1) &&
        can_keep_backup(island->slot, copies.head_host)) {
      prices.push_back(island->download_usd_gb);
    }
  }
  std::ranges::sort(prices);
  out.islands = std::min(static_cast<int>(prices.size()), kBackupIslandsMax);
  if (out.islands > 0) {
    const double usd_gb = std::accumulate(prices.begin(), prices.begin() + out.islands, 0.0);
    out.island_every_s =
        backup_interval_s(copies.backup_every_s, gb * usd_gb, load.fleet_usd_h, kIslandBackupShare);
    add_checkpoints(usd_gb, out.island_every_s);
    out.first_usd += gb * usd_gb;
  }

  if (job.syncer_cloud != "local") {
    const double usd_gb = egress_price(job, job.syncer_cloud, Reach::kInternet).value_or(0);
    const double cut_gb = job.snapshot_bytes() / kGb;
    const double changing_gb = (merges ? gb : 0) + load.rl_trainers * cut_gb;
    out.launcher_every_s = backup_interval_s(copies.backup_every_s, changing_gb * usd_gb,
                                             load.fleet_usd_h, kLauncherBackupShare);
    // One download must end before the next begins.
    const double bytes_s = job.priors.link_used * job.priors.link_own_bit_s / 8;
    out.launcher_every_s = std::max(out.launcher_every_s, changing_gb * kGb / bytes_s);
    add_checkpoints(usd_gb, out.launcher_every_s);
    if (gb * usd_gb <= kFirstBackupUsdMax) {
      out.first_usd += gb * usd_gb;
    }
    out.usd_h +=
        cut_gb * usd_gb * std::min(load.cuts_h, load.rl_trainers * kHour / out.launcher_every_s);
  }
  if (!outlives_head) {
    out.at_risk_s += out.islands > 0 ? out.island_every_s : out.launcher_every_s;
  }
  return out;
}

}  // namespace yeto::fleet
