// SPDX-License-Identifier: Apache-2.0
// What a run keeps on a Slurm cluster's shared file system: the downloads of the login node, and
// the snapshots that one job leaves for the next.
#pragma once

#include "yeto/fleet/providers/slurm.h"
#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

// Has each cluster's login node download the packages, models and data of the run's jobs. `show`
// gets text for the user, which may be empty, and cancels by returning false.
Status fetch_for_jobs(const RunPaths& paths, const RunRecord& record,
                      const std::function<bool(const std::string&)>& show);

// Whether only the jobs' snapshots have the optimizer state. They then stay until `yeto down`.
bool keeps_job_snapshots(const RunRecord& record);
// Logs a warning for files that stay.
void remove_job_files(const SlurmProvider& slurm, const RunRecord& record, bool is_down);

}  // namespace yeto::fleet
