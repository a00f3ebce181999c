// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/stored_checkpoint.h"

#include "yeto/base/log.h"
#include "yeto/fleet/relay/saved_folder.h"
#include "yeto/store/remote_store.h"
#include "yeto/sync/jobs/checkpoint_copy.h"

namespace yeto::fleet {

Result<CheckpointManifest> local_checkpoint(const RunPaths& paths) {
  if (std::error_code problem; !std::filesystem::exists(paths.checkpoint(), problem)) {
    return CheckpointManifest();
  }
  YETO_ASSIGN(const auto folder, store::LocalFolder::open(paths.checkpoint()));
  return sync::checkpoint::read_manifest(*folder);
}

Result<CheckpointManifest> stored_checkpoint(const RunRecord& record) {
  if (!record.run_spec().places.checkpoint_copy) {
    return CheckpointManifest();
  }
  YETO_ASSIGN(const auto copy, store::open_store(record.run_spec().places.checkpoint_copy.text()));
  YETO_ASSIGN(const sync::checkpoint::CopyFound found, sync::checkpoint::look_at_copy(*copy));
  if (found.newest_manifest.empty()) {
    return CheckpointManifest();
  }
  YETO_ASSIGN(auto manifest, sync::checkpoint::read_newest(*copy, found));
  return CheckpointManifest(std::move(manifest));
}

bool is_newer(const CheckpointManifest& one, const CheckpointManifest& other) {
  return one && (!other || sync::checkpoint::supersedes(*one, *other));
}

bool is_only_local(const RunPaths& paths, const RunRecord& record) {
  const CheckpointManifest here = local_checkpoint(paths).value_or(std::nullopt);
  return here && is_newer(here, stored_checkpoint(record).value_or(std::nullopt));
}

Status store_checkpoint(const RunPaths& paths, const RunRecord& record) {
  YETO_ASSIGN(const CheckpointManifest here, local_checkpoint(paths));
  if (!here || !record.run_spec().places.checkpoint_copy || !is_only_local(paths, record)) {
    return Unit{};
  }
  YETO_ASSIGN(auto source, store::LocalFolder::open(paths.checkpoint()));
  YETO_ASSIGN(auto target, store::open_store(record.run_spec().places.checkpoint_copy.text()));
  return sync::CheckpointCopy({.source = std::move(source),
                               .target = std::move(target),
                               .run_id = record.run_id,
                               .term = here->state.term,
                               .claimed = true,
                               .wait = true})
      .offer(*here);
}

Status drop_outdated_checkpoint(const RunPaths& paths, const RunRecord& record) {
  YETO_ASSIGN(const CheckpointManifest here, local_checkpoint(paths));
  if (!here || !is_newer(stored_checkpoint(record).value_or(std::nullopt), here)) {
    return Unit{};
  }
  YETO_ASSIGN(const auto folder, store::LocalFolder::open(paths.checkpoint()));
  YETO_TRY(folder->remove(sync::checkpoint::kManifestName));
  YETO_ASSIGN(const std::vector<std::string> keys, folder->list());
  for (const std::string& key : keys) {
    YETO_TRY(folder->remove(key));
  }
  return Unit{};
}

bool discards_checkpoint(const RunRecord& record, const StoredState& state) {
  return record.run_spec().saving.discards_checkpoint && state.has_finished();
}

void discard_checkpoint(const RunPaths& paths, const RunRecord& record, const StoredState& state) {
  if (!discards_checkpoint(record, state)) {
    return;
  }
  std::error_code problem;
  std::filesystem::remove_all(paths.checkpoint(), problem);
  for (int seat = 0; seat < paths.island_folders(0); ++seat) {
    std::filesystem::remove_all(cuts_folder(paths, seat), problem);
  }
  if (!record.run_spec().places.checkpoint_copy) {
    return;
  }
  const Status removed =
      store::open_store(record.run_spec().places.checkpoint_copy.text())
          .and_then([](const auto& copy) { return sync::checkpoint::remove_copy(*copy); });
  if (!removed) {
    log(LogLevel::kWarn, "controller", "cannot remove the checkpoint in {}: {}",
        record.run_spec().places.checkpoint_copy.text(), removed.error().what);
  }
}

}  // namespace yeto::fleet
