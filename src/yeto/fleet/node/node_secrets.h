// SPDX-License-Identifier: Apache-2.0
// The secrets that a node has got from its controller. Not thread-safe.
//
// A process's environment cannot change from outside. So secrets that differ from the first ones go
// into a file, which the node's Python processes read before they use a store or the Hub.
#pragma once

#include <filesystem>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "yeto/fleet/relay/messages.h"
#include "yeto/fleet/run/run_paths.h"

namespace yeto::fleet {

class NodeSecrets {
 public:
  explicit NodeSecrets(const RunPaths& paths);

  // NAME=VALUE, by which a process finds the file.
  std::string variable() const;
  // Takes the first secrets, or newer ones. kIo.
  Status take(const NodeSpec& spec);
  // Hides all secrets, also those that were replaced.
  void mask(std::string& text) const;

 private:
  const std::filesystem::path file_;
  std::optional<std::map<std::string, std::string>> values_;
  std::set<std::string> renewed_;  // The names whose values have ever changed.
  std::vector<std::string> masked_;
};

}  // namespace yeto::fleet
