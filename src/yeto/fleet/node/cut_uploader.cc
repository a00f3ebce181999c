// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/cut_uploader.h"

#include <poll.h>

#include "yeto/fleet/relay/files.h"

namespace yeto::fleet {
namespace {

constexpr Nanos kOfferAgain = 5 * kSecond;  // A new head node may lack the cut.
// The trainer reads it, and keeps the samples of later rounds.
constexpr const char* kUploadedFile = "uploaded-step";
constexpr const char* kErrorFile = "upload-error";  // Empty while uploads succeed.

}  // namespace

CutUploader::CutUploader(SavedFolder cuts, RelayCall call, Say say)
    : cuts_(std::move(cuts)),
      root_(cuts_folder(cuts_.paths, cuts_.seat)),
      call_(std::move(call)),
      say_(std::move(say)) {
  static_cast<void>(put_file(root_ / kUploadedFile, "0"));
  std::error_code problem;
  std::filesystem::remove(root_ / kErrorFile, problem);
  thread_ = JoiningThread([this] { run(); });
}

std::uint64_t CutUploader::unsaved_bytes() const {
  return left_ + (cuts_.newest_step() > step_ ? cuts_.newest_bytes() : 0);
}

void CutUploader::finish(bool only_newest) {
  only_newest_ = only_newest;
  finishing_ = true;
}

void CutUploader::run() {
  std::string trouble;
  for (Nanos due = 0; !stopped_ && !finished_; ::poll(nullptr, 0, 100)) {
    const bool last = finishing_;
    const std::int64_t newest = store::newest_snapshot_step(root_);
    if (monotonic_now() < due && !(trouble.empty() && (last || newest > step_))) {
      continue;
    }
    const Nanos begun = monotonic_now();
    const Status sent = newest > 0 ? upload() : Unit{};
    if (sent && step_ >= newest) {
      confirmed_at_ = begun;
    }
    due = monotonic_now() + (sent ? kOfferAgain : kSecond);
    finished_ = last && sent && step_ >= newest;
    const std::string what = sent ? "" : sent.error().what;
    if (std::exchange(trouble, what) != what) {
      static_cast<void>(put_file(root_ / kErrorFile, what));
      if (!sent) {
        say_(strf("the snapshot of round {} has not reached the controller yet: {}", newest, what));
      }
    }
    if (!sent && sent.error().code == ErrorCode::kDamaged) {
      cut_.reset();
      due += 60 * kSecond;  // Only a newer cut can succeed.
    }
  }
}

Status CutUploader::upload() {
  const auto is_outdated = [&] {
    return only_newest_ && step_ < store::newest_snapshot_step(root_);
  };
  if (!cut_ || left_ == 0 || left_ == cut_->manifest().bytes || is_outdated()) {
    cut_.reset();
    YETO_ASSIGN(cut_, cuts_.pin("upload"));
    if (const std::int64_t newest = cuts_.step_of(cut_->manifest().manifest); newest != step_) {
      left_ = cut_->manifest().bytes;
      step_ = newest;
    }
  }
  YETO_TRY(send_version(call_, cuts_, *cut_, [&](std::uint64_t left) {
    left_ = left;
    return !stopped_ && !is_outdated();
  }));
  cut_.reset();
  if (left_.exchange(0) > 0) {
    say_(strf("the controller has the snapshot of round {}", step_.load()));
    static_cast<void>(put_file(root_ / kUploadedFile, std::to_string(step_)));
  }
  return Unit{};
}

Status move_newest_cut(const std::filesystem::path& from, const std::filesystem::path& to) {
  const std::int64_t step = store::newest_snapshot_step(from);
  const std::string name = store::snapshot_name(step);
  return step > store::newest_snapshot_step(to) ? move_file(from / name, to / name) : Unit{};
}

}  // namespace yeto::fleet
