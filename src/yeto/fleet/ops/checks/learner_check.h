// SPDX-License-Identifier: Apache-2.0
// The part of the learner's check that `yeto shape` can run without data, weights or the network.
#pragma once

#include "yeto/fleet/ops/launch/launch.h"

namespace yeto::fleet::ops {

// Fails if the learner refuses a flag with free text, or the model of an MLX island. Starts Python
// only if the run has one of these. What cannot be checked on this machine is left to launch.
Checked check_learner_flags(const RunRecord& record);

}  // namespace yeto::fleet::ops
