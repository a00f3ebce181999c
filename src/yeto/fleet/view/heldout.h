// SPDX-License-Identifier: Apache-2.0
// The held-out scores of a run's result, from the run's folder. Thread-safe.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "yeto/artifact/scores.h"
#include "yeto/fleet/run/assessment.h"
#include "yeto/fleet/run/run_paths.h"

namespace yeto::fleet {

struct RunStatus;

std::optional<double> mean_of(const NamedMetrics& means, const std::string& metric);

struct Heldout {
  std::string metric;  // It selects the best version. Empty if nothing was evaluated.
  // By metric. A loss that was not finite is infinite.
  NamedMetrics means, start_means;
  bool is_of_result = false;         // Otherwise `means` are of the newest evaluation.
  std::optional<std::int64_t> step;  // Of the result.
  artifact::HeldoutScores rows;      // Of the result, if its manifest has them.

  std::optional<double> score() const { return mean_of(means, metric); }
};

// Empty unless the run has a result. It has the manifest and summary.json, wherever the weights
// are.
std::filesystem::path result_folder(const RunStatus& run);

// `run` needs its state and facts. `best_metric` is the value of that flag.
Heldout read_heldout(const RunStatus& run, const std::string& best_metric);

}  // namespace yeto::fleet
