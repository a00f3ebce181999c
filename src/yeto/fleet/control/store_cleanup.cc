// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/store_cleanup.h"

#include "yeto/base/log.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/fleet/control/stored_cuts.h"
#include "yeto/store/remote_store.h"
#include "yeto/store/snapshots.h"

namespace yeto::fleet {
namespace {

constexpr Nanos kCleanupTimeout = 120 * kSecond;  // The head node is billed meanwhile.

Status remove_folder(const std::string& url) {
  YETO_ASSIGN(const auto folder, store::RemoteStore::open(url));
  return folder->remove_all();
}

Status keep_newest_snapshot(const std::string& url) {
  YETO_ASSIGN(const auto objects, store::open_store(url));
  YETO_ASSIGN(const std::vector<std::int64_t> steps, store::snapshot_steps(*objects));
  YETO_ASSIGN(const std::vector<std::string> keys, objects->list());
  for (const std::string& key : keys) {
    if (!steps.empty() && !key.starts_with(store::snapshot_name(steps.front()) + ".")) {
      YETO_TRY(objects->remove(key));
    }
  }
  return Unit{};
}

Status remove_unneeded(const RunRecord& record) {
  const RunSpec spec = record.run_spec();
  const bool discards = spec.saving.discards_checkpoint;
  if (spec.places.cache.is_own) {
    YETO_TRY(remove_folder(spec.places.cache.text()));
  }
  if (discards && spec.places.rl.is_own && !spec.saving.keeps_rl_samples) {
    YETO_TRY(remove_folder((spec.places.rl / record.run_id).text()));
  }
  std::vector<std::string> snapshots;
  for (int seat = 0; seat < record.trainer_seats(); ++seat) {
    if (spec.places.snapshots.is_own) {
      snapshots.push_back(trainer_store_url(record, seat));
    }
    if (seat < seats_with_cuts(record) && spec.places.control.is_bucket()) {
      snapshots.push_back(cuts_url(record, seat));
    }
  }
  for (const std::string& url : snapshots) {
    YETO_TRY(discards                              ? remove_folder(url)
             : spec.saving.snapshots_kept_is_given ? Status(Unit{})
                                                   : keep_newest_snapshot(url));
  }
  return Unit{};
}

}  // namespace

void clean_up_stores(const RunRecord& record) {
  const bridge::CancelScope scope(
      [end = monotonic_now() + kCleanupTimeout] { return monotonic_now() > end; });
  if (const Status removed = remove_unneeded(record); !removed) {
    log(LogLevel::kWarn, "controller", "files that the run no longer needs stay in its bucket: {}",
        removed.error().what);
  }
}

}  // namespace yeto::fleet
