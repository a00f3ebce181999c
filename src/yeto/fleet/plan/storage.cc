// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/storage.h"

#include "yeto/base/words.h"
#include "yeto/fleet/catalogue/storage.h"
#include "yeto/fleet/spec/backups.h"

namespace yeto::fleet {
namespace {

constexpr double kDiskBytesMin = 150e9;
constexpr double kSmallHeadSystemBytes = 60e9;  // The image, the packages and a build of Yeto.
constexpr double kStoredCheckpoints = 2;        // The newest, and the one that replaces it.

double whole_gb(double bytes) { return std::ceil(bytes / kGb); }

}  // namespace

DiskSizes disk_sizes(const Workload& job, int rl_trainers) {
  const DiskNeeds& needs = job.disks;
  if (needs.given_gb) {
    return {*needs.given_gb, *needs.given_gb};
  }
  const double values = job.exchange.values;
  // The weights and their download, two snapshots, and a third that is being written.
  const double node = 3 * job.model.parameters + 4 * job.model.text_parameters + 36 * values +
                      100e9 + needs.input_bytes + needs.versions * 4 * values;
  // A cut has weights and two moments, and with several trainers the state of the exchange too.
  // Besides those that are kept, one is being written and one uploaded. The head has all trainers'.
  const double cuts =
      rl_trainers == 0 ? 0 : (job.copies.snapshots_kept + 2) * (rl_trainers > 1 ? 20 : 12) * values;
  // An island has its backup and the next one. The head pins a version for each that downloads.
  const double backup = job.copies.backups ? job.checkpoint_bytes() : 0;
  const double island_gb = whole_gb(std::max(kDiskBytesMin, node + cuts + 2 * backup));
  if (job.has_small_head()) {  // If the island is gone, it exports the stored checkpoint.
    const double export_bytes = 4 * 4 * values + 2 * job.model.parameters;
    // If the bucket fails, it keeps the island's snapshot while the next one arrives.
    const double snapshot_bytes = 2 * 12 * values;
    return {island_gb,
            whole_gb(kSmallHeadSystemBytes + needs.input_bytes + export_bytes + snapshot_bytes)};
  }
  const double head = node + rl_trainers * cuts + (kBackupIslandsMax + 1) * backup;
  return {island_gb, whole_gb(std::max(kDiskBytesMin, head))};
}

StorageFigures storage_figures(const Job& job, const std::vector<const Island*>& islands) {
  StorageFigures out;
  const auto known = [&](std::optional<double> usd_h) {
    out.is_known = out.is_known && usd_h;
    return usd_h.value_or(0);
  };
  const auto trainers = static_cast<int>(
      std::ranges::count_if(islands, [&](const Island* it) { return !job.rl || it->rl.trains(); }));
  const DiskSizes sizes = disk_sizes(job, job.rl ? trainers : 0);
  for (const Island* island : islands) {
    const Slot& slot = island->slot;
    const double gb = number_of(slot.option("disk")).value_or(sizes.island_gb);
    out.islands_usd_h += slot.nodes * known(disk_usd_h(slot.cloud, gb));
  }
  out.head_usd_h = known(disk_usd_h(job.syncer_cloud, sizes.head_gb));
  const Copies& copies = job.copies;
  const double snapshots = trainers * (copies.snapshots_kept + 1) * job.snapshot_bytes();
  const auto keep = [&](const Bucket& bucket, double bytes) {
    out.buckets_usd_h += bucket.cloud.empty() ? 0 : known(bucket_usd_h(bucket.cloud, bytes / kGb));
  };
  const Bucket store = job.has_temporary_bucket() ? Bucket{job.syncer_cloud} : copies.checkpoint;
  keep(store, kStoredCheckpoints * job.checkpoint_bytes());
  keep(job.rl ? store : copies.snapshot, snapshots);
  return out;
}

}  // namespace yeto::fleet
