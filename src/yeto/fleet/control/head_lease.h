// SPDX-License-Identifier: Apache-2.0
// The lease of a head node on an SSH host. Nobody can confirm that such a host is gone while it is
// unreachable, so the head stops by itself unless the launching machine or one of the islands'
// hosts has lately confirmed that it has no successor. A successor needs all of those hosts.
#pragma once

#include "yeto/base/thread.h"
#include "yeto/fleet/providers/hosts.h"
#include "yeto/fleet/relay/folder_transfer.h"
#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

// The hosts that keep the lease, and that a successor may run on. Empty if the head cannot move, or
// if the loss of one host would stop a head that has other islands.
std::vector<std::string> lease_hosts(const RunRecord& record);

// At the launching machine. `head` is the machine's name. Calls block.
Status renew_lease(const RunPaths& paths, const std::string& head, const RelayCall& call);
// Fails, with the reason, unless the lease has expired everywhere.
Status check_lease_expired(const RunPaths& paths, const RunRecord& record, const std::string& head);
// The same, and the lease can never be renewed again.
Status revoke_lease(const RunPaths& paths, const RunRecord& record, const std::string& head);

// On the head: keeps renewing the lease. Thread-safe.
class HeadLease {
 public:
  enum class State { kAwaited, kHeld, kExpired, kRevoked };  // It never goes back.

  HeadLease(RunPaths paths, std::vector<std::string> hosts);
  ~HeadLease();
  State state() const;
  // Stops renewing it, and returns the state, which then stays as it is.
  State release();
  // Removes a replaced head's folder, which has the run's keys, and frees its host.
  void vacate_host() const;

 private:
  void keep();
  void renew_on_next_host();
  void extend(double from);

  const RunPaths paths_;
  const std::vector<std::string> hosts_;
  const std::filesystem::path node_folder_;
  HostProvider provider_;
  std::size_t next_host_ = 0;
  // Wall seconds, since the monotonic clock stops with a suspended machine.
  std::atomic<double> renewed_at_ = 0;
  std::atomic<State> last_state_ = State::kAwaited;  // Until it is revoked or released.
  std::atomic<bool> ended_ = false;
  JoiningThread thread_;
};

}  // namespace yeto::fleet
