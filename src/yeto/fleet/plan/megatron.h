// SPDX-License-Identifier: Apache-2.0
// How Megatron-Core may split a model, and what each rank then holds, in SFT and RL alike. Pure
// functions.
#pragma once

#include <cmath>
#include <vector>

#include "yeto/fleet/plan/rl_work.h"

namespace yeto::fleet {

// An unknown size is 0, which everything divides.
inline bool divides(int part, double whole) { return std::fmod(whole, part) == 0; }

// `base` with all parallel sizes that divide the ranks, the fewest stages first. Tensor and expert
// parallel sizes are powers of two.
std::vector<Layout> megatron_layouts(const ModelShape& model, const Layout& base, int ranks);

// The layers of the longest pipeline stage, as a share of all layers.
double stage_share(const ModelShape& model, const Layout& layout);
// The share of the parameters that the fullest rank holds.
double held_share(const ModelShape& model, const Layout& layout);

// Turns the estimate for the whole model on one device into that of the fullest rank.
// `fitted.train.cards` is the number of ranks, and `kind` one that uses Megatron. SFT counts as
// kNativeMegatron.
void split_for_megatron(const ModelShape& model, const Layout& layout, TrainerKind kind,
                        Fitted& fitted);

}  // namespace yeto::fleet
