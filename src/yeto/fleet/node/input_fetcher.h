// SPDX-License-Identifier: Apache-2.0
// Puts a run's input files into the node's folder. Files that the node sees where the launch saw
// them are read in place, and so are the copies of `yeto join --data`. The rest is downloaded.
// What an earlier process has downloaded is continued, and is kept if its digest is right.
#pragma once

#include <array>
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

  static constexpr std::array<const char*, 3> kFolders = {"inputs", "code", "parent"};
  // In a folder that was used before, removes all links, and the files that are not in `inputs`.
  static void remove_stale_files(const std::vector<FileEntry>& inputs);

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
  Result<std::string> download_chunk(const FileEntry& input, const std::filesystem::path& to);

  const Hooks hooks_;
  std::filesystem::path shared_folder_;
  std::vector<FileEntry> inputs_;  // Those that are not in `in_place_`.
  std::vector<FileEntry> in_place_;
};

}  // namespace yeto::fleet
