// SPDX-License-Identifier: Apache-2.0
// Weights & Biases for a run with --wandb. The client runs in the bridge's part `wandb`, on the
// controller's machine, and reads the tape and the metrics from the run's folder. Islands and the
// syncer know nothing of it.
#pragma once

#include <atomic>
#include <limits>

#include "yeto/base/thread.h"
#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

struct WandbLogin {
  std::vector<std::string> variables = {};  // NAME=VALUE: what a head node needs to log in
  std::string note = {};                    // why the key could not be verified
};

// Checks the client, the project's name and the API key; with `verify` it asks the server too.
// Fails with kSetup, kConfig or kPermission. Empty without --wandb. Blocks.
Result<WandbLogin> find_wandb_login(const RunRecord& record, bool verify);

// Uploads on a thread of its own, and retries after every failure. One thread may call it.
class WandbUploader {
 public:
  WandbUploader(RunPaths paths, const RunRecord& record);
  ~WandbUploader();

  // The first call starts the upload, and the first with an `end` starts finishing the W&B runs.
  // True once that is done or given up, which takes at most 90 s, or 10 s in a `hurry`. Never
  // blocks. Always true without --wandb.
  bool poll(std::optional<RunState> end, bool hurry);

 private:
  static constexpr Nanos kNever = std::numeric_limits<Nanos>::max();

  void retry_until_end();
  Status upload_until_end();
  bool ending() const { return deadline_ != kNever; }
  void pause(Nanos duration) const;

  const RunPaths paths_;
  bool started_ = false;
  std::atomic<bool> done_;
  std::atomic<bool> run_failed_ = false;
  std::atomic<Nanos> deadline_ = kNever;
  JoiningThread thread_;
};

}  // namespace yeto::fleet
