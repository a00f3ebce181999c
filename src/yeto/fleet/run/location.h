// SPDX-License-Identifier: Apache-2.0
// Where a run's folder was when processes were started from it. A pid in the folder means something
// only there: not in a copy, not on another machine and not after a reboot. Thread-safe.
#pragma once

#include <string>

#include "yeto/base/result.h"
#include "yeto/fleet/run/run_paths.h"
#include "yeto/fleet/run/spawner.h"

namespace yeto::fleet {

// One line: "yeto.location/1", the system's boot, and the folder's device, inode and path digest.
std::string location_of(const RunPaths& paths);
Status write_location(const RunPaths& paths);
// Empty if the folder records none.
std::string read_location(const RunPaths& paths);

// Whether `location` is that of another folder than this one. False if it is empty.
bool is_other_folder(const RunPaths& paths, const std::string& location);
// Whether a process that was started at `location` may be adopted or signalled from this folder.
// With an empty location it must still exist, and must not write its log into another folder.
bool owns_process(const RunPaths& paths, const std::string& location, const Handle& handle);

// The controller's heartbeat, for readers that cannot see its process. It needs no disk space.
inline constexpr double kHeartbeatLapseS = 30;
void touch_heartbeat(const RunPaths& paths);
// In wall seconds; 0 if there is none.
double last_heartbeat(const RunPaths& paths);

}  // namespace yeto::fleet
