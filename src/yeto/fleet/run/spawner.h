// SPDX-License-Identifier: Apache-2.0
// The spawner port: how the controller starts, watches and ends processes of its own machine. Owned
// by this room, implemented in fleet/providers. All calls come from the controller's thread. No
// call blocks for longer than a spawn.
#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>
#include <vector>

#include "yeto/base/result.h"

namespace yeto::fleet {

// A process of this machine. A pid alone is reused by the system; with the start time it is unique.
struct Handle {
  std::int64_t pid = 0;
  std::uint64_t start_time = 0;  // in the system's own unit; only compared
  bool operator==(const Handle&) const = default;
};

// What to create. `token` is unique for the run, the seat and the attempt, and is recorded before
// create is called; a create whose outcome is not known is resolved by find().
struct Intent {
  std::string token = {};  // "<name>-<run6>-l<seat>-a<attempt>"
  std::vector<std::string> argv = {};
  std::vector<std::string> env = {};    // "KEY=VALUE", added to the controller's own environment
  std::filesystem::path log_file = {};  // stdout and stderr, appended
};

enum class SpawnState { kUp, kGone };
struct SpawnReport {
  SpawnState state = SpawnState::kUp;
  std::optional<int> exit = {};  // known only for processes this spawner object created
  int signal = 0;                // that ended it; 0 if none or not known
};

enum class Force { kAsk, kKill };

class Spawner {
 public:
  virtual ~Spawner() = default;
  // Idempotent on the token while the process it made runs.
  virtual Result<Handle> create(Intent intent) = 0;
  // Live processes that carry the token, oldest first.
  virtual std::vector<Handle> find(const std::string& token) = 0;
  virtual SpawnReport observe(Handle handle) = 0;
  // Signals the whole process group. A process that is gone is success.
  virtual Status terminate(Handle handle, Force force) = 0;
  // The same, for callers that check the effect themselves.
  void signal(Handle handle, Force force) { static_cast<void>(terminate(handle, force)); }
  // Own query: the process and everything left of its group.
  virtual bool is_gone(Handle handle) = 0;
};

}  // namespace yeto::fleet
