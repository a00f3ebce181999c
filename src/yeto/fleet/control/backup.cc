// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/backup.h"

#include "yeto/artifact/best.h"
#include "yeto/base/file_lock.h"
#include "yeto/base/log.h"
#include "yeto/fleet/control/island_backups.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/control/stored_checkpoint.h"
#include "yeto/fleet/control/stored_cuts.h"
#include "yeto/fleet/control/stored_versions.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/spec/backups.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;
using FolderKind = SavedFolder::Kind;

Result<FileLock> lock_backup(const RunPaths& paths) {
  std::error_code problem;
  fs::create_directories(paths.incoming(), problem);
  return FileLock::take(paths.incoming() / "backup.lock", FileLock::kForever);
}

// It has one byte for each failure in a row.
fs::path backup_failures_file(const RunPaths& paths) {
  return paths.incoming() / "backup-failures";
}

SavedFolder saved_cuts(const RunPaths& paths, const RunRecord& record, int seat) {
  return {FolderKind::kCut, paths, seat, record.run_spec().saving.snapshots_kept};
}

// A syncer may have begun a term without saving a checkpoint in it.
Status keep_higher_term(const RunPaths& paths, const std::string& term) {
  const fs::path file = paths.checkpoint() / sync::checkpoint::kTermName;
  const auto offered = std::atoll(term.c_str());
  const auto own = std::atoll(read_text_file(file).value_or("").c_str());
  return offered > own ? put_file(file, strf("{}\n", offered)) : Unit{};
}

Status fetch_checkpoint(const RunPaths& paths, const RelayCall& call, const FetchOptions& options) {
  YETO_TRY(fetch_version(call, {FolderKind::kCheckpoint, paths}, options));
  if (size_of(paths.checkpoint() / sync::checkpoint::kManifestName) == 0) {
    return Unit{};
  }
  const Result<Reply> term =
      call({"get", paths.checkpoint().filename() / sync::checkpoint::kTermName});
  return term ? keep_higher_term(paths, term->bytes) : Unit{};
}

Status fetch_best(const RunPaths& paths, const RunRecord& record, const RelayCall& call,
                  const FetchOptions& options) {
  for (int seat = 0; seat < std::ssize(record.islands); ++seat) {
    for (const FolderKind kind : SavedFolder::kBestKinds) {
      const Status fetched = fetch_version(call, {kind, paths, seat}, options);
      if (!fetched && fetched.error().code != ErrorCode::kDamaged) {
        return fetched;
      }
      if (!fetched) {
        log(LogLevel::kWarn, "backup", "skipping the damaged best version of island {}: {}", seat,
            fetched.error().what);
      }
    }
  }
  return Unit{};
}

// A damaged one is skipped with a warning.
Status fetch_saved_versions(const RunPaths& paths, const RunRecord& record, const RelayCall& call,
                            const FetchOptions& options) {
  const Status fetched = fetch_version(call, saved_versions(paths, record), options);
  return fetched || fetched.error().code == ErrorCode::kDamaged ? Unit{} : fetched;
}

// An early copy of a large model would cost more than the training that it protects.
FetchOptions if_affordable(const SavedFolder& folder, const RunRecord& record) {
  const double usd_gb = egress_between(head_offer(record).slot, {});
  const double spent_usd = read_state(folder.paths).value_or(StoredState{}).spent_usd;
  const double usd_max = std::max(kFirstBackupUsdMax, kLauncherBackupShare * spent_usd);
  const auto is_affordable = [=](const std::string& manifest) {
    const auto offered = folder.parse(manifest);
    return !offered || static_cast<double>(offered->bytes) / 1e9 * usd_gb <= usd_max;
  };
  return {is_affordable, true};
}

Status fetch_backups(const RunPaths& paths, const RunRecord& record, const RelayCall& call) {
  for (int seat = 0; seat < seats_with_cuts(record); ++seat) {
    const SavedFolder cuts = saved_cuts(paths, record, seat);
    YETO_TRY(fetch_version(call, cuts, if_affordable(cuts, record)));
  }
  if (needs_backups(record.flags)) {
    YETO_TRY(
        fetch_checkpoint(paths, call, if_affordable({FolderKind::kCheckpoint, paths}, record)));
  }
  const auto is_affordable = if_affordable({FolderKind::kBestModel, paths}, record).is_wanted;
  const auto is_best_of_run = [&](const std::string& manifest) {
    const auto offered = artifact::parse_scored(manifest);
    const auto kept = artifact::find_best(paths.root);
    return offered && (!kept || offered->beats(*kept)) && is_affordable(manifest);
  };
  YETO_TRY(fetch_best(paths, record, call, {is_best_of_run, true}));
  return fetch_saved_versions(paths, record, call, {is_affordable, true});
}

// The island's snapshot has the newest state of a run that ends right after its head was replaced,
// or while its bucket fails.
Status fetch_lone_snapshot(const RunPaths& paths, const RunRecord& record, const RelayCall& call) {
  YETO_ASSIGN(const CheckpointManifest here, local_checkpoint(paths));
  const CheckpointManifest stored = stored_checkpoint(record).value_or(std::nullopt);
  const CheckpointManifest& checkpoint = is_newer(stored, here) ? stored : here;
  const auto step = static_cast<std::int64_t>(checkpoint ? checkpoint->state.global_step : 0);
  const SavedFolder snapshots = saved_cuts(paths, record, 0);
  YETO_TRY(fetch_cut(call, snapshots, step));
  if (snapshots.newest_step() <= step || size_of(paths.description()) > 0) {
    return Unit{};
  }
  std::string description;  // An export of the snapshot needs it.
  for (std::size_t received = kChunkBytes; received == kChunkBytes;) {
    YETO_ASSIGN(const Reply part,
                call({"get", paths.description().filename(), description.size()}));
    description += part.bytes;
    received = part.bytes.size();
  }
  return put_file(paths.description(), description);
}

// A damaged cut gives way to an older one.
Status copy_if_newer(const RunPaths& from, const SavedFolder& to) {
  const SavedFolder origin{to.kind, from, to.seat};
  Status copied = Unit{};
  std::int64_t step = origin.newest_step();
  do {
    const std::string text = read_text_file(origin.manifest_path(step)).value_or("");
    if (to.wants(text)) {
      YETO_ASSIGN(store::FolderManifest manifest, to.parse(text));
      SavedFolderTarget target(to, text, to.scratch());
      copied = store::transfer(store::FolderSource(std::move(manifest), origin.path(step)), target);
    }
    step = origin.newest_step(step);
  } while (step > 0);
  return copied;
}

}  // namespace

Status back_up_run(const RunPaths& paths, const RunRecord& record, const RelayCall& call) {
  if (record.has_control_store()) {
    return Unit{};
  }
  YETO_ASSIGN(const auto lock, lock_backup(paths));
  Status fetched = fetch_backups(paths, record, call);
  const fs::path failures = backup_failures_file(paths);
  const fs::path report = paths.backup_problems() / "launcher";
  if (std::error_code problem; fetched) {
    fs::remove(failures, problem);
    fs::remove(report, problem);
  } else if (append_to(failures, "x") && size_of(failures) >= kBackupFailuresReported &&
             !is_connection_error(fetched.error())) {
    static_cast<void>(
        put_file(report, "this machine cannot back up the run: " + fetched.error().what));
  }
  return fetched;
}

Nanos launcher_backup_interval(const RunPaths& paths, const RunRecord& record) {
  const std::uint64_t checkpoint = SavedFolder{FolderKind::kCheckpoint, paths}.newest_bytes();
  // The only trainer of an RL run changes the checkpoint only at its end.
  std::uint64_t bytes = seats_with_cuts(record) == 1 ? 0 : checkpoint;
  for (int seat = 0; seat < seats_with_cuts(record); ++seat) {
    bytes += saved_cuts(paths, record, seat).newest_bytes();
  }
  if (const auto best = artifact::find_best(paths.root)) {
    for (const FileEntry& file : files_in(best->folder, best->folder)) {
      bytes += file.bytes;
    }
  }
  bytes += saved_versions(paths, record).newest_bytes();
  const double usd = static_cast<double>(bytes) / 1e9 * egress_between(head_offer(record).slot, {});
  const double fleet_usd_h =
      std::max(read_state(paths).value_or(StoredState{}).usd_h, head_offer(record).usd_h);
  const double interval_s = backup_interval_s(record.run_spec().saving.snapshot_every_s, usd,
                                              fleet_usd_h, kLauncherBackupShare);
  return from_seconds(next_backup_s(interval_s, checkpoint > 0 || !needs_backups(record.flags),
                                    static_cast<int>(size_of(backup_failures_file(paths)))));
}

Status fetch_final_state(const RunPaths& paths, const RunRecord& record, const RelayCall& call,
                         bool with_checkpoint) {
  YETO_ASSIGN(const auto lock, lock_backup(paths));
  if (const Result<Reply> reached = call({"list", paths.checkpoint().filename()}); !reached) {
    const bool is_expected =
        reached.error().code == ErrorCode::kNotFound || record.has_control_store();
    return is_expected ? drop_outdated_checkpoint(paths, record) : fail(reached.error());
  }
  YETO_TRY(fetch_best(paths, record, call, {}));
  const auto known = list_versions(paths, record).value_or(std::vector<RunVersion>());
  const auto is_only_on_head = [&](const std::string& manifest) {
    return std::ranges::count(known, manifest, &RunVersion::manifest) == 0;
  };
  YETO_TRY(fetch_saved_versions(paths, record, call, {is_only_on_head}));
  if (!with_checkpoint) {
    return Unit{};
  }
  const auto is_not_stored = [&](const std::string& manifest) {
    const auto offered = sync::checkpoint::manifest_from_json(manifest, "the head node");
    return offered && is_newer(*offered, stored_checkpoint(record).value_or(std::nullopt));
  };
  YETO_TRY(fetch_checkpoint(paths, call, {is_not_stored}));
  for (int seat = 0; seat < seats_with_cuts(record); ++seat) {
    YETO_TRY(fetch_cut(call, saved_cuts(paths, record, seat), stored_cut(record, seat)));
  }
  if (record.run_spec().trains_alone()) {
    YETO_TRY(fetch_lone_snapshot(paths, record, call));
  }
  return drop_outdated_checkpoint(paths, record);
}

Status take_newer_state(const RunPaths& from, const RunPaths& to, const RunRecord& record) {
  YETO_ASSIGN(const CheckpointManifest offered, local_checkpoint(from));
  if (offered && offered->run_id != record.run_id) {
    return fail(ErrorCode::kConflict,
                strf("the checkpoint belongs to run {}, not to {}", offered->run_id, record.run_id),
                from.checkpoint().string());
  }
  YETO_ASSIGN(const auto lock, lock_backup(to));
  Status taken = copy_if_newer(from, {FolderKind::kCheckpoint, to});
  for (int seat = 0; seat < seats_with_cuts(record); ++seat) {
    if (Status cut = copy_if_newer(from, saved_cuts(to, record, seat)); !cut) {
      taken = std::move(cut);
    }
  }
  for (const RunVersion& version : local_versions(from, record)) {
    SavedFolder folder = version.folder;
    folder.paths = to;
    if (const Status copied = copy_if_newer(from, folder); !copied) {
      log(LogLevel::kWarn, "backup", "skipping a version: {}", copied.error().what);
    }
  }
  return taken;
}

}  // namespace yeto::fleet
