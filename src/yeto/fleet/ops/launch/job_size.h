// SPDX-License-Identifier: Apache-2.0
// The plan of `yeto shape`, and how much data a job has.
#pragma once

#include "yeto/fleet/ops/launch/launch.h"

namespace yeto::fleet::ops {

// Counts the data if the choice of the fleet depends on it. What cannot be counted stays unknown.
DataSize measure_data(const FlagValues& flags, const Context& context);

// The size of a diffusion job's images and clips, for when the learner's check cannot run. Empty
// for other jobs, and if the data cannot be read.
DataSize estimate_samples(const FlagValues& flags);

// Resolves the flags as far as a launch does before it plans, and plans.
Outcome<ShapeAnswer> plan_run(const FlagValues& flags, const Context& context);

// Gives the plan the errors of a launch of it, as far as they need no network. With --data it
// counts the data by the learner's check, or adds a note if that cannot run.
void check_as_launch(ShapeAnswer& answer, const Context& context);

}  // namespace yeto::fleet::ops
