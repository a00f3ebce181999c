// SPDX-License-Identifier: Apache-2.0
// The batch size, epochs, learning rate and weight decay that a job gets where its flags leave them
// open. The planner asks here, and so does the learner (python/yeto/learner/automatic.py).
// docs/guide/defaults.md has the rules and their sources.
#pragma once

#include <cstdint>

#include "yeto/config/flags.h"

namespace yeto::config {

// What the flags do not say.
struct TrainingFacts {
  double examples = 1;  // In one epoch, with repeats. At least 1.
  double tokens = 1;    // Of those examples.
  double seq_len = 1;
  double sequences = 1;    // Of that length, in the epoch. Only --global-batch-size needs this.
  double hidden_size = 0;  // These two are of the model, and 0 if unknown.
  double parameters = 0;
  double islands = 1;
  double ranks = 1;             // Of each island.
  bool merges_weights = false;  // Several islands each have an optimizer of their own.
};

// A value that a flag gives is returned as it is, or converted to this unit.
struct TrainingChoice {
  std::uint64_t batch = 1;  // The examples of a step, on all islands together.
  double epochs = 1;
  double lr = 0;  // The peak, before --lr-scale.
  double weight_decay = 0;
};

TrainingChoice choose_training(const FlagValues& flags, const TrainingFacts& facts);

}  // namespace yeto::config
