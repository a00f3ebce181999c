// SPDX-License-Identifier: Apache-2.0
// Reads the two steps of a StepCheck from a run's files.
#pragma once

#include "yeto/artifact/manifest.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

// What islands logged before `resumed_at` (wall seconds) was checked at an earlier delivery.
event::StepTrained read_trained_step(const RunPaths& paths, const RunRecord& record,
                                     double resumed_at);

// The step of a result of this run. `cut_rounds` is that of the newest saved RL snapshot.
// `trained` is set only if the result counts in other steps than the run.
StepCheck read_result_step(const RunPaths& paths, const RunRecord& record,
                           const artifact::Manifest& result, std::int64_t cut_rounds);

// The term of the syncer that has last written its status, or 0.
std::uint64_t read_syncer_term(const RunPaths& paths);

}  // namespace yeto::fleet
