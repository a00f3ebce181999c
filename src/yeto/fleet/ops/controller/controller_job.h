// SPDX-License-Identifier: Apache-2.0
// --controller slurm: the controller and the syncer run in a chain of small batch jobs. Each job
// submits its successor first, so the chain also survives a kill or the loss of a node. The login
// node and the jobs share the run's folder.
#pragma once

#include "yeto/fleet/ops/context.h"

namespace yeto::fleet::ops {

Slot controller_slot(const RunRecord& record);

// Submits the first job, unless one is waiting. Does not wait for it to start.
Status submit_controller_job(const RunPaths& paths, const RunRecord& record,
                             const Context& context);
// What each job runs. An interruption makes it hand the run to the next job.
Status run_controller_job(const RunPaths& paths, const Context& context);
// Updates RunLook::controller_queue from Slurm. Does nothing for other runs.
void refresh_controller_job(const RunPaths& paths);
Status cancel_controller_jobs(const RunPaths& paths, const RunRecord& record);

}  // namespace yeto::fleet::ops
