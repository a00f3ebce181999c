// SPDX-License-Identifier: Apache-2.0
// The state of a run at one moment, as its folder and the process table show it. Thread-safe.
#pragma once

#include <optional>
#include <string>

#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

struct RunLook {
  RunPaths paths;
  std::string name;
  std::string run_id;
  std::optional<RunRecord> record;
  std::optional<StoredState> state;
  std::optional<Handle> controller;
  bool far = false;                   // The controller is on another machine.
  bool moved = false;                 // The folder is a copy, or was moved to another disk.
  bool foreign = false;               // Its pids are of another folder, machine, boot or namespace.
  bool controller_alive = false;      // If it cannot be seen: by its lease or heartbeat.
  bool launching = false;             // The launch that created the folder is still running.
  std::string controller_queue = {};  // The Slurm job that a run without a controller waits for.

  // The run uses this very folder, but from another machine, boot or PID namespace.
  bool unseen() const { return foreign && !moved && !far; }
  // When the controller or the syncer of such a run last wrote to the folder, if that is recent.
  std::optional<double> sign_of_life() const;
  bool is_over() const { return state && is_terminal(state->state); }
  std::string state_text() const;
  // The stored phase, or CONTROL_LOST if the run is not over and its controller is gone. A run
  // that waits for `yeto-rl-ssh start` is PREPARED, and for its controller's job CONTROL_QUEUED.
  std::string phase_text() const;
};

// Never fails: what cannot be read stays empty.
RunLook look_at(const RunPaths& paths);
// Much faster than look_at: it reads the record only if the run has no state yet.
RunLook glance_at(const RunPaths& paths);

inline std::filesystem::path controller_queue_file(const RunPaths& paths) {
  return paths.controller_job() / "queue";
}

// Whether the run's controller is on another machine.
bool is_far(const RunPaths& paths);

}  // namespace yeto::fleet
