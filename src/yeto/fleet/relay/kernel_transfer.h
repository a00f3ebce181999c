// SPDX-License-Identifier: Apache-2.0
// Archives of compiled kernels, which the controller keeps for an island's next machine. They hold
// code, so an island gets only its own. learner/process/kernel_cache.py writes and reads them.
#pragma once

#include <set>

#include "yeto/fleet/relay/folder_transfer.h"

namespace yeto::fleet {

// What the controller keeps for one island. An archive has at most kChunkBytes.
inline constexpr std::uint64_t kKernelBytesMax = std::uint64_t{128} << 20;
inline constexpr std::size_t kKernelArchivesMax = 256;

// The node's end. Not thread-safe.
class KernelArchives {
 public:
  explicit KernelArchives(std::filesystem::path folder) : folder_(std::move(folder)) {}
  const std::filesystem::path& folder() const { return folder_; }

  Status fetch_all(const RelayCall& call);
  // Sends one archive of the folder that the controller has not been offered, if there is one.
  // Returns whether there was.
  Result<bool> send_next(const RelayCall& call);
  // For a new head, which has none of them.
  void offer_again() { offered_.clear(); }

 private:
  std::filesystem::path folder_;
  std::set<std::string> offered_;
};

// The relay's end of "kernels-get" and "kernels-put". An archive that cannot be kept is dropped.
Result<Reply> kernel_archive_at(const std::filesystem::path& folder, std::uint64_t index);
void keep_kernel_archive(const std::filesystem::path& folder, const Request& request);

}  // namespace yeto::fleet
