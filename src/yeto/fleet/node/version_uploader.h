// SPDX-License-Identifier: Apache-2.0
// Uploads an island's best and saved versions. Not thread-safe.
//
// The learner puts an empty file into its outbox/ to have all that it has saved sent at full speed.
// That file is removed once the controller has those versions.
#pragma once

#include "yeto/fleet/node/state_keeper.h"

namespace yeto::fleet {

// The learner keeps versions here if --save-total-limit will discard them.
std::filesystem::path held_versions_folder(const RunPaths& paths);
// Makes them saved versions like the others, for a run that has ended before that.
void release_held_versions(const RunPaths& paths);

class VersionUploader {
 public:
  // Creates the outbox.
  VersionUploader(const RunPaths& paths, int seat);

  // Sends for about a second, and returns whether all is sent. `is_last`: nothing may be put off.
  Result<bool> step(const RelayCall& call, bool is_last);
  bool is_awaited() const { return is_awaited_; }
  // Training must not wait for a controller that is away, or whose disk is full.
  void release_learner_if_stuck();
  // For a new controller.
  void offer_again();
  std::uint64_t unsent_saved_bytes() const;

 private:
  Result<bool> send_best(const RelayCall& call, VersionSender::Pace pace);
  Result<bool> send_saved(const RelayCall& call);
  std::vector<std::filesystem::path> read_outbox();

  const SavedFolder saved_;
  const std::filesystem::path outbox_;
  std::map<SavedFolder::Kind, VersionSender> best_senders_;
  std::optional<VersionSender> saved_sender_;
  std::int64_t sending_step_ = 0;
  std::set<std::int64_t> sent_steps_;
  bool is_awaited_ = false;
  Nanos worked_at_ = monotonic_now();
};

}  // namespace yeto::fleet
