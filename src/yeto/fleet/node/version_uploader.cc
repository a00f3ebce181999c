// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/version_uploader.h"

#include <algorithm>

#include "yeto/artifact/versions.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

constexpr Nanos kUploadStuckAfter = 30 * kSecond;

void remove_requests(const std::vector<fs::path>& requests) {
  std::error_code problem;
  for (const fs::path& request : requests) {
    fs::remove(request, problem);
  }
}

}  // namespace

fs::path held_versions_folder(const RunPaths& paths) { return paths.root / "held-versions"; }

void release_held_versions(const RunPaths& paths) {
  const fs::path versions = artifact::versions_folder(paths.root);
  std::error_code problem;
  for (const auto& held : fs::directory_iterator(held_versions_folder(paths), problem)) {
    fs::create_directories(versions, problem);
    fs::rename(held.path(), versions / held.path().filename(), problem);
  }
}

VersionUploader::VersionUploader(const RunPaths& paths, int seat)
    : saved_{SavedFolder::Kind::kVersion, paths, seat}, outbox_(paths.island(seat) / "outbox") {
  std::error_code problem;
  fs::create_directories(outbox_, problem);
}

Result<bool> VersionUploader::step(const RelayCall& call, bool is_last) {
  using enum VersionSender::Pace;
  const std::vector<fs::path> requests = read_outbox();
  YETO_ASSIGN(bool is_done, send_best(call, is_last       ? kUrgent
                                            : is_awaited_ ? kPrompt
                                                          : kThrottled));
  if (is_done) {
    YETO_ASSIGN(is_done, send_saved(call));
  }
  worked_at_ = monotonic_now();
  if (is_done) {
    remove_requests(requests);
    is_awaited_ = false;
  }
  return is_done;
}

void VersionUploader::release_learner_if_stuck() {
  if (monotonic_now() - worked_at_ > kUploadStuckAfter) {
    remove_requests(read_outbox());
  }
}

void VersionUploader::offer_again() {
  best_senders_.clear();
  sent_steps_.clear();
}

std::uint64_t VersionUploader::unsent_saved_bytes() const {
  std::uint64_t count = 0;
  for (const std::int64_t step : saved_.steps()) {
    count += sent_steps_.contains(step) ? 0 : 1;
  }
  return count * saved_.newest_bytes();
}

Result<bool> VersionUploader::send_best(const RelayCall& call, VersionSender::Pace pace) {
  for (const SavedFolder::Kind kind : SavedFolder::kBestKinds) {
    const SavedFolder best{kind, saved_.paths, saved_.seat};
    YETO_ASSIGN(const bool is_sent,
                best_senders_.try_emplace(kind, best).first->second.step(call, pace));
    if (!is_sent) {
      return false;
    }
  }
  return true;
}

Result<bool> VersionUploader::send_saved(const RelayCall& call) {
  std::vector<std::int64_t> unsent = saved_.steps();
  std::erase_if(unsent, [&](std::int64_t step) { return sent_steps_.contains(step); });
  if (unsent.empty()) {
    return true;
  }
  if (!saved_sender_ || std::ranges::count(unsent, sending_step_) == 0) {
    sending_step_ = unsent.front();
    saved_sender_.emplace(saved_, sending_step_ + 1);
  }
  YETO_ASSIGN(const bool is_sent, saved_sender_->step(call, VersionSender::Pace::kPrompt));
  if (is_sent) {
    sent_steps_.insert(sending_step_);
    saved_sender_.reset();
  }
  return is_sent && unsent.size() == 1;
}

std::vector<fs::path> VersionUploader::read_outbox() {
  std::vector<fs::path> requests;
  std::error_code problem;
  for (const auto& entry : fs::directory_iterator(outbox_, problem)) {
    requests.push_back(entry.path());
    is_awaited_ = true;
  }
  return requests;
}

}  // namespace yeto::fleet
