// SPDX-License-Identifier: Apache-2.0
// An island's best version on its way to the controller. Its manifest goes last, and only a whole
// and better version replaces the controller's: a new machine does not know the old one's scores.
#pragma once

#include "yeto/base/clock.h"
#include "yeto/fleet/relay/cut_transfer.h"

namespace yeto::fleet {

// The node's end. Not thread-safe.
class BestSender {
 public:
  // Sends one chunk of the version in the folder `island`, and returns whether there was one.
  // Unless it is the `last` chance, a new version waits long enough to bound the traffic.
  Result<bool> step(const RelayCall& call, const std::filesystem::path& island, bool last);

 private:
  void take_newest(const std::filesystem::path& island);

  std::string manifest_;          // Of the version that is being sent, or was sent last.
  std::vector<FileEntry> files_;  // Those that are left, the next one at the end.
  std::uint64_t offset_ = 0;
  Nanos next_at_ = 0;
  int repeats_ = 0;
};

// The relay's end: takes a "put" below best/ into `incoming`, and at last into `island`. kDamaged
// if the version is incomplete.
Result<Reply> receive_best(const Request& request, const std::filesystem::path& incoming,
                           const std::filesystem::path& island);

}  // namespace yeto::fleet
