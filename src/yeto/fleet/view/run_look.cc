// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/view/run_look.h"

#include <unistd.h>

#include "yeto/base/clock.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/providers/process.h"
#include "yeto/fleet/run/location.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/run/registry.h"

namespace yeto::fleet {
namespace {

void add_record(RunLook& look) {
  if (Result<RunRecord> record = read_run_record(look.paths)) {
    look.name = record->name;
    look.run_id = look.state ? look.run_id : record->run_id;
    look.record = std::move(*record);
  }
}

// A folder that is not where the run was must not show the original's processes and result.
void disown_if_moved(RunLook& look) {
  const std::string location = read_location(look.paths);
  if (location.empty()) {  // The folder is then known as a copy while the original runs.
    const std::optional<Handle> syncer = look.state ? look.state->syncer.handle : std::nullopt;
    for (const Handle& handle : {look.controller.value_or(Handle{}), syncer.value_or(Handle{})}) {
      look.moved = look.moved || (is_alive(handle) && !owns_process(look.paths, "", handle));
    }
    look.foreign = look.moved;
  } else {
    look.moved = is_other_folder(look.paths, location);
    look.foreign = !owns_process(look.paths, location, {});
  }
  if (look.foreign && !look.far) {
    look.controller_alive =
        !look.moved && wall_now() - last_heartbeat(look.paths) < kHeartbeatLapseS;
  }
  if (!look.state) {
    return;
  }
  const auto disown = [&](std::optional<Handle>& handle) {
    if (handle && look.foreign) {
      handle->start_time = 0;
    }
  };
  disown(look.state->syncer.handle);
  for (StoredIsland& island : look.state->islands) {
    disown(island.handle);
  }
  if (look.moved && look.state->artifact.starts_with('/') &&
      ::access(look.paths.artifacts().c_str(), F_OK) == 0) {
    look.state->artifact = look.paths.artifacts().string();
  }
}

}  // namespace

bool is_far(const RunPaths& paths) { return ::access(paths.heard().c_str(), F_OK) == 0; }

RunLook look_at(const RunPaths& paths) {
  RunLook out = glance_at(paths);
  if (!out.record) {
    add_record(out);
  }
  return out;
}

namespace {

RunLook glance_once(const RunPaths& paths) {
  RunLook out;
  out.paths = paths;
  const std::string folder = paths.root.filename().string();
  out.name = folder.substr(0, folder.rfind('.'));
  if (Result<StoredState> state = read_state(paths)) {
    out.name = state->name.empty() ? out.name : state->name;
    out.run_id = state->run_id;
    out.state = std::move(*state);
  } else {
    add_record(out);
  }
  out.far = is_far(paths);
  if (out.far) {
    out.controller_alive = !out.is_over() && wall_now() - last_heard(paths) < kLeaseLapseS;
  } else if (const Result<Handle> controller = read_controller(paths)) {
    out.controller = *controller;
    out.controller_alive = is_alive(*controller);
  }
  disown_if_moved(out);
  if (!out.controller_alive && !out.moved && !out.is_over()) {
    out.controller_queue = read_text_file(controller_queue_file(paths)).value_or("");
  }
  // With --wait the launch outlives the handover to its controller.
  const bool handed_over =
      out.far ? last_heard(paths) > 0
              : out.controller || ::access(controller_queue_file(paths).c_str(), F_OK) == 0;
  if (!out.controller_alive && !out.moved && !handed_over) {
    const std::optional<Claim> claim = Registry(paths.root.parent_path()).read_claim(out.name);
    out.launching = claim && claim->run_id == out.run_id && is_alive(claim->by);
  }
  return out;
}

}  // namespace

RunLook glance_at(const RunPaths& paths) {
  // A controller may write its last state, or a launch hand over, while the files are read.
  RunLook out = glance_once(paths);
  return out.phase_text() == "CONTROL_LOST" ? glance_once(paths) : out;
}

std::optional<double> RunLook::sign_of_life() const {
  if (!unseen() || is_over()) {
    return std::nullopt;
  }
  const SyncerStatus syncer = read_syncer_status(paths.status_json()).value_or(SyncerStatus{});
  const double newest =
      std::max(last_heartbeat(paths), syncer.phase == "ended" ? 0 : syncer.updated_at);
  return wall_now() - newest < kHeartbeatLapseS ? std::optional(newest) : std::nullopt;
}

std::string RunLook::state_text() const {
  return std::string(run_state_name(state ? state->state : RunState::kPending));
}

std::string RunLook::phase_text() const {
  if (is_over()) {
    return "";
  }
  if (state && state->state == RunState::kTeardownIncomplete) {
    return state->phase;
  }
  if (!controller_queue.empty()) {
    return "CONTROL_QUEUED";
  }
  if (!controller_alive && !launching) {
    const bool waits = !state && !controller && ::access(paths.prepared().c_str(), F_OK) == 0;
    return waits ? "PREPARED" : "CONTROL_LOST";
  }
  return state ? state->phase : "";
}

}  // namespace yeto::fleet
