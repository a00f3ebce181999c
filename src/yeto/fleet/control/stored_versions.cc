// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/stored_versions.h"

#include <poll.h>

#include <algorithm>

#include "yeto/base/log.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/run/bucket_places.h"

namespace yeto::fleet {
namespace {

constexpr Nanos kVersionRetry = 15 * kSecond;

VersionStore version_store(const RunPaths& paths, const RunRecord& record) {
  const std::optional<BucketPlaces> places = bucket_places_of(record);
  return {paths, places ? places->versions : (control_folder(record) / "versions").url(),
          record.run_spec().saving.versions_kept, record.seats()};
}

}  // namespace

SavedFolder saved_versions(const RunPaths& paths, const RunRecord& record) {
  return {SavedFolder::Kind::kVersion, paths, 0, record.run_spec().saving.versions_kept};
}

std::vector<RunVersion> local_versions(const RunPaths& paths, const RunRecord& record) {
  return version_store(paths, record).local();
}

Result<std::vector<RunVersion>> list_versions(const RunPaths& paths, const RunRecord& record) {
  return version_store(paths, record).list();
}

Status pull_version(const RunPaths& paths, const RunRecord& record, const std::string& version) {
  YETO_ASSIGN(const std::vector<RunVersion> all, list_versions(paths, record));
  const auto found = std::ranges::find_if(all, [&](const RunVersion& one) {
    return version == "best" ? one.is_best() : version == std::to_string(one.step().value_or(-1));
  });
  return found == all.end() || found->is_here ? Unit{}
                                              : version_store(paths, record).download(*found);
}

Status note_versions_in_bucket(const RunPaths& paths, const RunRecord& record,
                               bool with_best_weights) {
  const VersionStore stored = version_store(paths.from_bucket(), record);
  std::error_code problem;
  std::filesystem::remove_all(stored.paths.root, problem);
  YETO_ASSIGN(const std::vector<RunVersion> versions, stored.list());
  std::string steps;
  for (const RunVersion& version : versions) {
    YETO_TRY(version.is_best() ? stored.download(version, with_best_weights) : Unit{});
    steps += version.is_best() ? "" : strf("{} ", version.step().value_or(0));
  }
  YETO_TRY(put_file(paths.versions_elsewhere(), steps));
  return stored.upload({}, [] { return true; });  // It removes what lost machines had begun.
}

VersionMirror::VersionMirror(RunPaths paths, RunRecord record, std::function<bool()> fenced)
    : paths_(std::move(paths)), record_(std::move(record)), fenced_(std::move(fenced)) {
  thread_ = JoiningThread([this] { run(); });
}

void VersionMirror::run() {
  const bridge::CancelScope scope([this] { return ended_ || fenced_(); });
  for (Nanos due = 0; !ended_; ::poll(nullptr, 0, 100)) {
    if (monotonic_now() < due) {
      continue;
    }
    const Status stored = synchronize();
    const bool has_failed = !stored && stored.error().code != ErrorCode::kConflict;
    if (has_failed && !ended_) {
      log(LogLevel::kWarn, "controller", "cannot store the run's versions: {}",
          stored.error().what);
    }
    due = monotonic_now() + (has_failed ? kVersionRetry : kSecond);
  }
}

Status VersionMirror::synchronize() {
  const MutexLock lock(mutex_);
  const std::vector<RunVersion> local = local_versions(paths_, record_);
  if (key_prefixes(local) == mirrored_ || fenced_()) {
    return Unit{};
  }
  YETO_TRY(version_store(paths_, record_).upload(local, [this] { return !fenced_(); }));
  mirrored_ = key_prefixes(local);
  return Unit{};
}

}  // namespace yeto::fleet
