// SPDX-License-Identifier: Apache-2.0
// Finds what is wrong with a run. It does not rely on state.json alone, because a controller that
// is dead, or whose disk is full, cannot update that file. Thread-safe.
#pragma once

#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/view/run_look.h"
#include "yeto/fleet/view/status.h"

namespace yeto::fleet {

// How long the syncer has not updated its status, if that is too long for its figures to hold.
std::optional<double> syncer_silence_s(const RunLook& look, const SyncerStatus& syncer);

// The state in which the run has ended on its head node, until the result has been downloaded.
std::optional<RunState> end_on_head(const RunLook& look);

// `run` has its islands already. The most important problem comes first.
std::vector<RunProblem> find_problems(const RunLook& look,
                                      const std::optional<SyncerStatus>& syncer,
                                      const RunStatus& run);

// Appends those of assess_run(), with what the logs say about a stall, and without repeated advice.
void add_assessment(const StoredState& state, RunStatus& run);

}  // namespace yeto::fleet
