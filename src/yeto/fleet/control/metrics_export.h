// SPDX-License-Identifier: Apache-2.0
// A run's metrics for Weights & Biases or TensorBoard. Their clients run in the bridge, on the
// controller's machine, and read the tape and the metrics from the run's folder. Islands and the
// syncer know nothing of them.
#pragma once

#include <atomic>
#include <limits>

#include "yeto/base/thread.h"
#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

struct MetricsTarget {
  const char* part;  // Of the bridge, with the methods `upload` and `finish`.
  bool is_on;
  const char* remedy;  // For an upload that stays incomplete.
};

MetricsTarget wandb_target(const RunRecord& record);
MetricsTarget tensorboard_target(const RunRecord& record);

// How long one call may take, which W&B's variables can extend.
Nanos metrics_call_limit();

// Uploads on a thread of its own, and retries after every failure. One thread may call it.
class MetricsExport {
 public:
  MetricsExport(RunPaths paths, MetricsTarget target);
  ~MetricsExport();

  // The first call starts the upload, and the first with an `end` starts to finish it.
  // True once that is done or given up, which takes at most 90 s, or 10 s in a `hurry`. Never
  // blocks. Always true if the target is off.
  bool poll(std::optional<RunState> end, bool hurry);

 private:
  static constexpr Nanos kNever = std::numeric_limits<Nanos>::max();

  void retry_until_end();
  Status upload_until_end();
  bool ending() const { return deadline_ != kNever; }
  void pause(Nanos duration) const;

  const RunPaths paths_;
  const MetricsTarget target_;
  bool started_ = false;
  std::atomic<bool> done_;
  std::atomic<bool> run_failed_ = false;
  std::atomic<Nanos> deadline_ = kNever;
  JoiningThread thread_;
};

}  // namespace yeto::fleet
