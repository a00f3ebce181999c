// SPDX-License-Identifier: Apache-2.0
// What the dashboard shows of runs beside their curves, as JSON with the schema "yeto.view/1".
// Thread-safe.
#pragma once

#include <string>
#include <vector>

#include "yeto/fleet/run/run_paths.h"

namespace yeto::fleet {

// The run's status as `yeto status` gives it, its machines with their prices and lifetimes, the
// journal's entries about islands, the syncer's status, and a few flags. Never fails: what cannot
// be read is null or empty, and damaged journal lines are counted.
std::string overview_json(const RunPaths& paths);

// The folder and the status of each run.
std::string overview_json(const std::vector<RunPaths>& runs);

}  // namespace yeto::fleet
