// SPDX-License-Identifier: Apache-2.0
// The problem of a silent head node, with the commands that work in its state.
#pragma once

#include "yeto/fleet/view/run_look.h"
#include "yeto/fleet/view/status.h"

namespace yeto::fleet {

RunProblem silent_head(const RunLook& look, const RunStatus& run);
// Whether the launching machine has trained state of a run with a head node. Its logs may be newer
// or older than that. Nothing for other runs, and if a store has the state.
std::optional<bool> has_copy_of_training(const RunPaths& paths);

}  // namespace yeto::fleet
