// SPDX-License-Identifier: Apache-2.0
// Finds skipped steps, gradient spikes and log-prob mismatches in an island's metrics.
//
// The controller saves the state of that search from time to time, and a reader continues from
// there. So reading takes the same time however long the run is, and needs no live controller.
#pragma once

#include "yeto/fleet/run/assessment.h"
#include "yeto/fleet/run/run_paths.h"

namespace yeto::fleet {

// Adds those of one island to `all`. Without a saved state, only the end of a long file is read.
void add_anomalies(const RunPaths& paths, int seat, Anomalies& all);

// Only the controller calls this. It does nothing unless the metrics have grown enough.
void save_anomalies(const RunPaths& paths, int seat);

}  // namespace yeto::fleet
