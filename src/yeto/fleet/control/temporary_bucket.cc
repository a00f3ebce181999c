// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/temporary_bucket.h"

#include <thread>

#include "yeto/base/clock.h"
#include "yeto/fleet/control/control_store.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/control/stored_checkpoint.h"
#include "yeto/fleet/control/stored_cuts.h"
#include "yeto/fleet/control/stored_versions.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/run/delivery.h"
#include "yeto/fleet/spec/lasting_place.h"
#include "yeto/store/remote_store.h"
#include "yeto/sync/jobs/checkpoint_copy.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

constexpr Nanos kNewBucketWait = 120 * kSecond;

bool is_missing_bucket(const Error& error) {
  return error.code == ErrorCode::kConfig && error.what.find("no such bucket") != error.what.npos;
}

// For a while, S3 may say that a new bucket does not exist, or is in another region. It may do so
// even after a request that has succeeded.
Status claim_name_in_new_bucket(const RunPaths& paths, const RunRecord& record) {
  const Nanos end = monotonic_now() + kNewBucketWait;
  Status claimed = claim_name(paths, record);
  while (!claimed && claimed.error().code == ErrorCode::kConfig && monotonic_now() < end) {
    std::this_thread::sleep_for(std::chrono::seconds(1));
    claimed = claim_name(paths, record);
  }
  return claimed;
}

// The logs, and a result that has not been collected. Returns false if another machine has resumed
// the run.
Result<bool> download_files(const RunPaths& paths, const RunRecord& record,
                            const RunPaths& scratch) {
  YETO_ASSIGN(const auto store, ControlStore::of(scratch, record));
  const bool has_result = size_of(paths.fetched()) > 0 || verify_artifact(paths.artifacts());
  YETO_TRY(store->pull(has_result ? ControlStore::Depth::kLogs : ControlStore::Depth::kResult,
                       scratch.state_json()));
  if (read_run_record(scratch).value_or(record).resumed > record.resumed) {
    return false;
  }
  std::vector<FileEntry> files = shown_files(scratch);
  std::erase_if(files, [&](const FileEntry& file) {  // Only logs are in subfolders, and they grow.
    return file.name.find('/') == file.name.npos || file.bytes <= size_of(paths.root / file.name);
  });
  std::ranges::move(files_in(scratch.root, scratch.artifacts()), std::back_inserter(files));
  for (const FileEntry& file : files) {
    YETO_TRY(move_file(scratch.root / file.name, paths.root / file.name));
  }
  return true;
}

Status download_checkpoint(const RunPaths& paths, const RunRecord& record,
                           const RunPaths& scratch) {
  YETO_ASSIGN(const CheckpointManifest here, local_checkpoint(paths));
  YETO_ASSIGN(const CheckpointManifest stored, stored_checkpoint(record));
  if (!is_newer(stored, here)) {
    return Unit{};
  }
  YETO_ASSIGN(const auto copy, store::open_store(record.run_spec().places.checkpoint_copy.text()));
  YETO_ASSIGN(const auto found, sync::checkpoint::look_at_copy(*copy));
  YETO_ASSIGN(const auto folder, store::LocalFolder::open(scratch.checkpoint()));
  YETO_TRY(sync::checkpoint::fetch_copy(*copy, found, record.run_id, *folder));
  std::error_code problem;
  fs::remove_all(paths.checkpoint(), problem);
  return move_file(scratch.checkpoint(), paths.checkpoint());
}

Status download_weights(const RunPaths& paths, const RunRecord& record, const RunPaths& scratch) {
  YETO_ASSIGN(const std::vector<RunVersion> versions, list_versions(paths, record));
  for (const RunVersion& version : versions) {
    YETO_TRY(pull_version(paths, record,
                          version.is_best() ? "best" : std::to_string(version.step().value_or(0))));
  }
  if (discards_checkpoint(record, read_state(paths.far()).value_or(StoredState{}))) {
    return Unit{};
  }
  for (int seat = 0; seat < seats_with_cuts(record); ++seat) {
    CutMirror cuts(paths, record, seat, [] { return false; });
    YETO_TRY(cuts.start());
    YETO_TRY(cuts.is_downloading() ? cuts.synchronize() : Unit{});
  }
  return download_checkpoint(paths, record, scratch);
}

// Returns whether the run no longer needs the bucket.
Result<bool> download_run(const RunPaths& paths, const RunRecord& record) {
  const RunPaths scratch{paths.incoming() / "bucket"};
  std::error_code problem;
  fs::remove_all(scratch.root, problem);
  const Result<bool> is_ours = download_files(paths, record, scratch);
  // The bucket was never created, or the environment now names another S3 server.
  if (!is_ours && is_missing_bucket(is_ours.error())) {
    return false;
  }
  YETO_TRY(is_ours);
  const Status downloaded = *is_ours ? download_weights(paths, record, scratch) : Unit{};
  fs::remove_all(scratch.root, problem);
  YETO_TRY(downloaded);
  return *is_ours;
}

// Marks the bucket for deletion, if the run no longer needs it.
Status detach_bucket(const RunPaths& paths, RunRecord record, BucketContents contents) {
  if (contents == BucketContents::kDownload) {
    YETO_ASSIGN(const bool is_unused, download_run(paths, record));
    if (!is_unused) {
      return Unit{};
    }
  }
  YETO_TRY(put_file(paths.bucket_to_delete(), record.run_spec().places.control.text()));
  detach_control_store(record);
  return write_resumed_record(paths, record);
}

Error bucket_stays(const std::string& url, const std::string& run, const Error& cause) {
  return {cause.code, strf("the temporary bucket {} is not deleted yet: {}", url, cause.what),
          cause.where, strf("it is billed until yeto status {} succeeds in deleting it", run)};
}

}  // namespace

Status create_temporary_bucket(const RunPaths& paths, const RunRecord& record) {
  const std::string url = record.run_spec().places.control.text();
  YETO_ASSIGN(const auto bucket, store::RemoteStore::open(url));
  const Status created = bucket->create_bucket(head_offer(record).slot.region);
  const Status claimed = created ? claim_name_in_new_bucket(paths, record) : created;
  if (claimed) {
    return claimed;
  }
  const bool may_stay = created && !bucket->delete_bucket();
  return fail(claimed.error().code,
              strf("cannot create a temporary bucket for the run's checkpoint: {}{}",
                   claimed.error().what, may_stay ? "; if the bucket is listed, delete it" : ""),
              url,
              "allow this login to create and delete buckets, or name one with --control-store; "
              "with --no-temporary-bucket, losing the head node can lose the training");
}

Status release_temporary_bucket(const RunPaths& paths, BucketContents contents) {
  const Result<RunRecord> record = read_run_record(paths);
  if (!record || size_of(paths.run_token()) == 0) {
    return Unit{};
  }
  if (const Status detached = record->run_spec().places.control.is_own
                                  ? detach_bucket(paths, *record, contents)
                                  : Unit{};
      !detached) {
    return fail(
        bucket_stays(record->run_spec().places.control.text(), record->name, detached.error()));
  }
  const std::string url = read_text_file(paths.bucket_to_delete()).value_or("");
  if (!is_temporary_bucket(url)) {
    return Unit{};
  }
  const Status deleted = store::RemoteStore::open(url).and_then(&store::RemoteStore::delete_bucket);
  if (!deleted && !is_missing_bucket(deleted.error())) {
    return fail(bucket_stays(url, record->name, deleted.error()));
  }
  std::error_code problem;
  fs::remove(paths.bucket_to_delete(), problem);
  return Unit{};
}

}  // namespace yeto::fleet
