// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/stored_cuts.h"

#include <poll.h>

#include "yeto/base/log.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/fleet/control/stored_checkpoint.h"
#include "yeto/fleet/run/bucket_places.h"
#include "yeto/store/remote_store.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

constexpr Nanos kCutRetry = 15 * kSecond;
constexpr Nanos kStoreSearch = 120 * kSecond;
constexpr Nanos kTrainerStorePoll = 60 * kSecond;

Result<std::int64_t> newest_step_in(const std::shared_ptr<store::ObjectStore>& objects) {
  YETO_ASSIGN(const std::vector<std::int64_t> steps, store::snapshot_steps(*objects));
  return steps.empty() ? 0 : steps.front();
}

std::int64_t newest_step_at(const std::string& url) {
  return url.empty() ? 0 : store::open_store(url).and_then(newest_step_in).value_or(0);
}

struct FoundCut {
  std::string place;
  std::uint64_t joined_at = 0;
};
using FoundCuts = std::multimap<std::int64_t, FoundCut, std::greater<>>;  // By round.

void add_local_cuts(const fs::path& root, FoundCuts& out) {
  for (const std::int64_t step : store::snapshot_steps(root)) {
    const fs::path folder = root / store::snapshot_name(step);
    if (const auto cut = store::read_snapshot(folder)) {
      out.insert({step, {folder, cut->joined_at}});
    }
  }
}

Status add_stored_cuts(const std::string& url, FoundCuts& out) {
  YETO_ASSIGN(const auto objects, store::open_store(url));
  YETO_ASSIGN(const std::vector<std::int64_t> steps, store::snapshot_steps(*objects));
  for (const std::int64_t step : steps) {
    YETO_ASSIGN(const store::Snapshot cut, store::read_snapshot(*objects, step));
    out.insert({step, {strf("{}/{}", url, store::snapshot_name(step)), cut.joined_at}});
  }
  return Unit{};
}

// Returns the error of a store that could not be read.
Status add_cuts(const RunPaths& paths, const RunRecord& record, FoundCuts& out) {
  Status complete = Unit{};
  for (int seat = 0; seat < seats_with_cuts(record); ++seat) {
    add_local_cuts(cuts_folder(paths, seat), out);
    add_local_cuts(paths.snapshot_weights(seat), out);
    for (const std::string& url : {cuts_url(record, seat), trainer_store_url(record, seat)}) {
      if (const Status added = url.empty() ? Unit{} : add_stored_cuts(url, out); !added) {
        log(LogLevel::kWarn, "export", "cannot look for newer snapshots in {}: {}", url,
            added.error().what);
        complete = added;
      }
    }
  }
  return complete;
}

}  // namespace

int seats_with_cuts(const RunRecord& record) {
  return record.run_spec().is_rl()
             ? std::min(record.trainer_seats(), static_cast<int>(record.islands.size()))
             : 0;
}

std::string trainer_store_url(const RunRecord& record, int seat) {
  const Place store = record.run_spec().places.snapshots / strf("{}/seat-{}", record.run_id, seat);
  std::error_code problem;
  return !store.is_folder()                  ? store.text()
         : fs::exists(store.name(), problem) ? Place(fs::absolute(store.name()).string()).url()
                                             : "";
}

std::string cuts_url(const RunRecord& record, int seat) {
  return (control_folder(record) / strf("cuts/seat-{}", seat)).url();
}

std::int64_t stored_cut(const RunRecord& record, int seat) {
  return seat < seats_with_cuts(record) ? newest_step_at(cuts_url(record, seat)) : 0;
}

Result<NewestWeights> newest_weights(const RunPaths& paths, const RunRecord& record) {
  NewestWeights out{paths.root};
  // A store that hangs must not keep the weights in the folder from being delivered.
  const bridge::CancelScope scope(
      [end = monotonic_now() + kStoreSearch] { return monotonic_now() > end; });
  const Result<CheckpointManifest> local = local_checkpoint(paths);
  const Result<CheckpointManifest> stored = stored_checkpoint(record);
  CheckpointManifest checkpoint = local.value_or(std::nullopt);
  if (stored && is_newer(*stored, checkpoint)) {
    checkpoint = *stored;
    out.checkpoint = record.run_spec().places.checkpoint_copy.text();
  }
  const auto all_merged_since = [&](std::uint64_t step) {
    return checkpoint && std::ranges::count(checkpoint->state.versions, 0U) == 0 &&
           checkpoint->state.global_step >= step + checkpoint->state.versions.size();
  };
  // Only the checkpoint has the work of several trainers.
  if (seats_with_cuts(record) == 0 || (record.trainer_seats() > 1 && all_merged_since(0))) {
    return out;
  }
  FoundCuts found;
  const Status complete = add_cuts(paths, record, found);
  for (const auto& [step, cut] : found) {
    if (all_merged_since(cut.joined_at)) {  // The only trainer merges after its last round.
      break;
    }
    out.cuts.push_back(cut.place);
  }
  if (!out.cuts.empty() || (checkpoint && checkpoint->state.global_step > 0)) {
    return out;
  }
  YETO_TRY(complete);
  YETO_TRY(local);
  YETO_TRY(stored);
  return fail(ErrorCode::kNotFound, "no trained round is saved in the run's folder or its stores",
              paths.root.string(),
              "wait for the first snapshot (--snapshot-every); those of a head node without "
              "--control-store arrive here with the next backup");
}

CutMirror::CutMirror(const RunPaths& paths, const RunRecord& record, int seat,
                     std::function<bool()> fenced)
    : root_(cuts_folder(paths, seat)),
      url_(cuts_url(record, seat)),
      trainers_url_(trainer_store_url(record, seat)),
      keep_(record.run_spec().saving.snapshots_kept),
      fenced_(std::move(fenced)) {}

Status CutMirror::start() {
  if (!url_.empty()) {
    YETO_ASSIGN(store_, store::open_store(url_));
    YETO_ASSIGN(stored_, newest_step_in(store_));
  }
  if (store_ || !trainers_url_.empty()) {
    thread_ = JoiningThread([this] { run(); });
  }
  return Unit{};
}

void CutMirror::run() {
  const bridge::CancelScope scope([this] { return ended_ || fenced_(); });
  for (Nanos due = 0, next_poll = 0; !ended_ && !fenced_(); ::poll(nullptr, 0, 100)) {
    if (monotonic_now() >= due) {
      const Nanos pause = synchronize() ? kSecond : kCutRetry;
      due = monotonic_now() + pause;
    }
    if (monotonic_now() >= next_poll) {
      if (newest() == 0) {
        stored_by_trainer_ = newest_step_at(trainers_url_);
      }
      next_poll = monotonic_now() + kTrainerStorePoll;
    }
  }
}

Status CutMirror::synchronize() {
  const MutexLock transfer(transfer_);
  const std::int64_t here = store::newest_snapshot_step(root_);
  Status done = !store_ || here == stored_ || fenced_() ? Unit{}
                : here > stored_                        ? upload(here)
                                                        : download();
  const MutexLock lock(mutex_);
  problem_ = done ? "" : done.error().what;
  return done;
}

Status CutMirror::download() {
  YETO_ASSIGN(const std::vector<std::int64_t> steps, store::snapshot_steps(*store_));
  std::int64_t intact = 0;
  for (const std::int64_t step : steps) {
    const Status fetched = store::read_snapshot(*store_, step).and_then([&](const auto& cut) {
      return step > store::newest_snapshot_step(root_)
                 ? store::download_snapshot(*store_, cut, root_)
                 : Unit{};
    });
    if (fetched) {
      intact = step;
      break;
    }
    const Error& error = fetched.error();
    if (error.code != ErrorCode::kDamaged && error.code != ErrorCode::kNotFound) {
      return fetched;
    }
    log(LogLevel::kWarn, "controller", "skipping a damaged snapshot in {}: {}", url_, error.what);
  }
  stored_ = intact;
  return Unit{};
}

Status CutMirror::upload(std::int64_t step) {
  YETO_TRY(store::upload_snapshot(*store_, root_ / store::snapshot_name(step), keep_,
                                  root_ / "uploading"));
  stored_ = step;
  return Unit{};
}

std::int64_t CutMirror::newest() const {
  return std::max({store::newest_snapshot_step(root_), stored_.load(), stored_by_trainer_.load()});
}

std::string CutMirror::problem() const {
  const MutexLock lock(mutex_);
  return problem_;
}

}  // namespace yeto::fleet
