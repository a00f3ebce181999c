// SPDX-License-Identifier: Apache-2.0
// How long a machine still runs after its preemption notice, and how an island uses that. Pure.
#pragma once

#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

// The exit code of a learner or node that was told to leave.
inline constexpr int kExitPreempted = 81;

inline constexpr double kNoticePollS = 2;  // Where a node has to ask for the notice.

// 0 for a machine that is not preempted, or gets no known notice.
double preemption_notice_s(const Slot& slot);

// The part of it that the island's program gets. In RL and under Slurm, the node needs the rest
// for its own uploads.
double preemption_grace_s(const Slot& slot, bool is_rl);

// Whether the notice is a TERM to every process, from Slurm or from a system that shuts down.
bool notice_signals_all(const Slot& slot);

}  // namespace yeto::fleet
