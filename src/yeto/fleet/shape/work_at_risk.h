// SPDX-License-Identifier: Apache-2.0
// How much training the loss of a machine can cost, in words for a plan or a launch. Pure.
#pragma once

#include <string>

#include "yeto/config/flags.h"

namespace yeto::fleet {

// `flags` are those of a launch, with the planner's choices. `planned_steps` lie between two merges
// by the plan; 0 if that is unknown.
std::string work_at_risk(const config::FlagValues& flags, int trainers, double planned_steps);

}  // namespace yeto::fleet
