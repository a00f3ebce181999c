// SPDX-License-Identifier: Apache-2.0
// The backends and parallel layouts of islands: what the flags allow, and what a plan says.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "yeto/fleet/shape/shape.h"

namespace yeto::fleet {

BackendWish backend_wish(const FlagValues& flags);

// Gives the slots and their alternatives the options that the planner chooses for them. Returns
// whether there were any.
bool add_layout_options(const Job& job, std::vector<Slot>& slots);

// For an island that was taken as it is written: the one that the planner would make of it, if the
// model fits only that way or trains much faster.
std::optional<Island> proposal_for(const Job& job, const Island& island);

// Gives an RL job the native backend if Miles cannot train it, and named islands a layout that
// fits. Returns the flags for those islands.
FlagTexts settle_rl_layout(const FlagValues& flags, ShapeAnswer& answer);
// Why --rl-backend auto has become native on GPUs; empty if it has not.
std::string rl_backend_reason(const Job& job, const Plan& plan);
// What the planner has chosen for RL, and why.
std::vector<std::string> rl_choice_notes(const ShapeAnswer& answer);

// The summary's lines about the RL backend or islands with Megatron-Core; empty if there are none.
std::string layout_lines(const ShapeAnswer& answer);

}  // namespace yeto::fleet
