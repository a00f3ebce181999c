// SPDX-License-Identifier: Apache-2.0
// What --training-mode rl means for the fleet and for the other flags of a launch. Pure functions.
#pragma once

#include <vector>

#include "yeto/config/conditions.h"
#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

// The flags that name islands, in the order of the seats: trainers come first.
inline constexpr FlagName kFleetFlags[] = {"gpu", "rl-rollout-fleet", "teacher-island"};

// The islands of all these flags. Without --gpu it has an error.
FleetParse parse_islands(const FlagValues& values);
// The errors of parse_islands, or else the islands that this build cannot start.
std::vector<FlagError> island_refusals(const FlagValues& values);

// Those that may join by themselves are included.
std::int64_t count_trainers(const FlagValues& values);

// RL flags in an SFT run; in an RL run, the flags and placements that cannot work. The learner's
// check has the rules that need the algorithm, the model or the prompts.
std::vector<FlagError> rl_conflicts(const FlagValues& values);

}  // namespace yeto::fleet
