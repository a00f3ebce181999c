// SPDX-License-Identifier: Apache-2.0
// Puts a run's input files into the node's folder. Files that the node sees where the launch saw
// them are read in place, and so are the copies of `yeto join --data`. The rest is downloaded.
#pragma once

#include <filesystem>
#include <functional>
#include <map>
#include <span>

#include "yeto/fleet/relay/messages.h"

namespace yeto::fleet {

class InputFetcher {
 public:
  struct Hooks {
    std::function<Result<Reply>(const Request&)> call;  // Waits for a relay that is away.
    std::function<bool()> pulse;                        // False when the node is to leave.
    std::function<void(const std::string&)> say;
  };
  explicit InputFetcher(Hooks hooks) : hooks_(std::move(hooks)) {}

  // Finds the inputs that need no download, and returns the bytes of the others. With a
  // `shared_folder`, large files are downloaded there, once for all nodes and jobs.
  Result<double> plan(std::vector<FileEntry> inputs, std::filesystem::path shared_folder);
  // Fails with kDamaged if a file has changed since the launch.
  Status fetch_all(const std::filesystem::path& copies_folder);

 private:
  Status find_originals();
  Status link_originals();
  std::map<std::string, std::filesystem::path> find_copies(const std::filesystem::path& folder);
  bool take_copy(const FileEntry& input, const std::filesystem::path& copy);
  Result<std::size_t> fetch_small(std::span<const FileEntry> inputs);
  Status fetch(const FileEntry& input);
  Status download(const FileEntry& input, const std::filesystem::path& to);

  const Hooks hooks_;
  std::filesystem::path shared_folder_;
  std::vector<FileEntry> inputs_;  // Those that are not in `in_place_`.
  std::vector<FileEntry> in_place_;
};

}  // namespace yeto::fleet
