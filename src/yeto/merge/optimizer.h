// SPDX-License-Identifier: Apache-2.0
// The step of a gradient round: the summed gradient is divided and clipped, AdamW or Muon moves the
// master values, and the look-ahead weights are encoded. The rules are those of
// python/yeto/backends/torch/optimizer.py. As in a merge, nothing is written in place, and the bits
// do not depend on the threads.
#pragma once

#include <cstdint>
#include <vector>

#include "yeto/merge/merge.h"

namespace yeto::merge {

struct TensorRule {
  double weight_decay = 0.0;
  bool muon = false;  // For each matrix of [..., rows, columns]. Otherwise AdamW.
  // Unless 0, Muon takes each expert's part of a LoRA factor as a matrix: so many adjacent rows, or
  // so many evenly spaced columns.
  std::uint64_t expert_rows = 0;
  std::uint64_t expert_columns = 0;
};

struct OptimizerRule {
  std::uint64_t step = 1;  // Counted from 1.
  double sum_norm = 0.0;   // Of the summed gradient, before it is divided.
  double denominator = 1.0;
  double clip = 1.0;
  double lr = 0.0;
  double beta1 = 0.9;  // Also Muon's Nesterov momentum.
  double beta2 = 0.999;
  double epsilon = 1e-8;
  // The published weights are master − look_ahead × lr × the update of the momentum alone.
  double look_ahead = 0.0;
  std::vector<TensorRule> tensors;  // One for each tensor of the layout.
};

struct StepOutcome {
  bool finite = false;              // If not, the outputs are to be thrown away.
  double grad_norm = 0.0;           // Before clipping.
  std::vector<SeatWeight> weights;  // Each push's share of the tokens.
};

// The outputs of values [first, first + count) are final. Called on the threads of `run`.
using RangeDone = std::function<void(std::uint64_t first, std::uint64_t count)>;

// `out.values` holds the GradientSum of the pushes before the call. The weight, correction and
// outer rules of `in` do not apply. kData for no push, a layout of several fragments, or rules that
// do not fit the layout.
Result<StepOutcome> optimizer_step(const OptimizerRule& rule, const Inputs& in, const Outputs& out,
                                   const RunParts& run, const RangeDone& on_done);

}  // namespace yeto::merge
