// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/view/run_look.h"

#include <unistd.h>

#include "yeto/base/clock.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/providers/process.h"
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

}  // namespace

bool is_far(const RunPaths& paths) { return ::access(paths.heard().c_str(), F_OK) == 0; }

RunLook look_at(const RunPaths& paths) {
  RunLook out = glance_at(paths);
  if (!out.record) {
    add_record(out);
  }
  return out;
}

RunLook glance_at(const RunPaths& paths) {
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
  if (!out.controller_alive) {
    const std::optional<Claim> claim = Registry(paths.root.parent_path()).read_claim(out.name);
    out.launching = claim && claim->run_id == out.run_id && is_alive(claim->by);
  }
  return out;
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
  if (!controller_alive && !launching) {
    const bool waits = !state && !controller && ::access(paths.prepared().c_str(), F_OK) == 0;
    return waits ? "PREPARED" : "CONTROL_LOST";
  }
  return state ? state->phase : "";
}

}  // namespace yeto::fleet
