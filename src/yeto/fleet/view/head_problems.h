// SPDX-License-Identifier: Apache-2.0
// The problem of a silent head node, with the commands that work in its state.
#pragma once

#include "yeto/fleet/view/run_look.h"
#include "yeto/fleet/view/status.h"

namespace yeto::fleet {

RunProblem silent_head(const RunLook& look, const RunStatus& run);
// For a run that is over: it had a head node, and neither its folder nor a store has trained state.
bool is_lost_with_head(const RunPaths& paths);

}  // namespace yeto::fleet
