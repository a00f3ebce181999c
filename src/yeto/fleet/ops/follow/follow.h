// SPDX-License-Identifier: Apache-2.0
// Finds runs whose controller is on another machine, and keeps their local folders up to date.
#pragma once

#include "yeto/fleet/ops/context.h"

namespace yeto::fleet::ops {

// --control-store as a URL or an absolute path, or empty.
std::string control_store_of(const FlagValues& flags);
// The run of that name on this machine, or in the --control-store, for which a folder is created.
Result<RunPaths> find_run(const std::string& name, const FlagValues& flags,
                          const Registry& registry);
// kConflict for a copy that `yeto dashboard mirror` has made: changing it would not reach the run.
Status refuse_mirror(const RunPaths& paths);
// Gives the run newer credentials, if this process has any. It checks once a minute at most.
void refresh_login(const RunPaths& paths, const Context& context);
// The same, and updates the folder of a run with a remote controller, or says a warning.
void refresh_run(const RunPaths& paths, const Context& context, bool with_logs = false);
// For commands that change a run whose processes cannot be seen from here: waits until it has given
// a new sign of life, or its last one has lapsed. kConflict if it still runs without a controller.
Status await_liveness(const RunPaths& paths, const Context& context);

}  // namespace yeto::fleet::ops
