// SPDX-License-Identifier: Apache-2.0
// How a GPU divides its part of a step into passes. Planner and learner both use this rule: the
// least estimated time that fits, where each pass recomputes as few layers as it can.
#pragma once

#include "yeto/fleet/plan/step_time.h"

namespace yeto::fleet {

// What one GPU computes in a step. A sample is what a pass cannot split.
struct GpuStep {
  double samples = 1;
  double mean_tokens = 1;  // Of a sample.
  double max_tokens = 1;
};

struct PassLimits {
  double usable_bytes = 0;
  bool may_recompute = false;  // Otherwise the `checkpointing` of the TrainShape stays.
  double given_tokens = 0;     // The most in a pass, if a flag sets its size.
  double given_samples = 0;    // Those of each such pass, if they may be shorter than that allows.
};

struct PassPlan {
  double capacity = 0;  // The tokens of a pass. A longer sample gets a pass of its own.
  TrainShape usual;     // The average pass.
  TrainShape largest;   // The pass that takes the most memory.
  double step_s = 0;
  double efficient_samples = 1;  // The fewest in a pass that are nearly as fast as the best.
};

// `pass` with as few recomputed layers and savings as it needs.
TrainShape fit_pass(const ModelShape& model, const TrainShape& pass, const PassLimits& limits);

// If nothing fits, a pass has one sample. The model's shape must be known.
PassPlan plan_passes(const ModelShape& model, const TrainShape& train, const GpuStep& step,
                     const PassLimits& limits, const GpuRates& rates);

}  // namespace yeto::fleet
