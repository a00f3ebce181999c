// SPDX-License-Identifier: Apache-2.0
// LocalSpawner: processes of this machine. Not thread-safe.
#pragma once

#include <map>
#include <string>
#include <vector>

#include "yeto/base/child_process.h"
#include "yeto/fleet/run/spawner.h"

namespace yeto::fleet {

// The environment variable by which a process carries its token.
inline constexpr const char* kTokenVariable = "YETO_PROCESS";

class LocalSpawner : public Spawner {
 public:
  Result<Handle> create(Intent intent) override;
  std::vector<Handle> find(const std::string& token) override;
  SpawnReport observe(Handle handle) override;
  Status terminate(Handle handle, Force force) override;
  bool is_gone(Handle handle) override;

 private:
  struct Child {
    Handle handle;
    ChildProcess process;
  };

  std::map<std::string, Child> children_;  // by token
};

// Starts a program that outlives this process: own session, stdin closed, output appended to
// `log_file`.
Result<Handle> spawn_detached(const std::vector<std::string>& argv,
                              const std::filesystem::path& log_file);

}  // namespace yeto::fleet
