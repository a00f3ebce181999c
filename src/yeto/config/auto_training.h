// SPDX-License-Identifier: Apache-2.0
// The batch size, epochs, learning rate and length of the schedule that a job gets where its flags
// leave them open. Learner and planner both ask here, and nothing here knows the hardware.
// docs/guide/defaults.md has the rules and their sources.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "yeto/config/job_kind.h"

namespace yeto::config {

// What model, data and flags say. An empty value is automatic.
struct TrainingRequest {
  bool is_full_tuning = false;
  bool is_muon = false;
  bool is_orpo = false;
  double hidden_size = 0;       // 0 if unknown.
  std::uint64_t examples = 1;   // In one epoch, with repeats. At least 1.
  std::uint64_t sequences = 0;  // In one epoch, if `batch` counts packed sequences. Otherwise 0.
  std::optional<std::uint64_t> batch;
  std::uint64_t min_batch = 0;   // Applies to the automatic batch.
  std::optional<double> epochs;  // 0: another limit ends the run.
  std::optional<double> lr;
  std::string conventions;  // The trainer whose way of counting steps applies, if any.
  // Behavior::kPublishedRates. Only that needs the two below.
  bool follows_published_recipes = false;
  double parameters = 0;  // Of the model. 0 if unknown.
  double beta = 0.1;      // Of DPO and KTO.
};

struct TrainingChoice {
  std::uint64_t batch = 1;  // Examples, or sequences if the request counts those.
  double epochs = 0;
  double lr = 0;              // The peak.
  std::uint64_t samples = 0;  // Of all epochs, in the unit of `batch`. 0 without that limit.
  std::uint64_t steps = 0;    // The schedule's length, unless another limit comes first.
};

TrainingChoice choose_training(const JobKind& kind, const TrainingRequest& request);

}  // namespace yeto::config
