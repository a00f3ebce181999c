// SPDX-License-Identifier: Apache-2.0
// The backend and the parallel layout of an SFT island, and the time that its GPUs lose to each
// other. README.md has the formulas. Pure functions.
#pragma once

#include "yeto/fleet/plan/islands.h"

namespace yeto::fleet {

// Megatron-Core replaces torch if the model does not fit otherwise, or if it is this much faster.
inline constexpr double kMegatronGainMin = 1.5;

// Whether the island's machines have RDMA between them.
bool has_rdma(const Slot& slot, const Card& card);

// Bytes a second that a collective of all the island's GPUs moves.
double collective_bytes_s(const Slot& slot, const Card& card, const Priors& priors);

// `island` comes sized for torch. Sets its backend, layout and refusal, and for Megatron-Core also
// `fitted`, `mfu` (to `assumed_mfu`) and the options of its slot. Returns the share of a step in
// which its GPUs compute.
double choose_layout(const Job& job, const Card& card, double assumed_mfu, Island& island);

}  // namespace yeto::fleet
