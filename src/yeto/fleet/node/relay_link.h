// SPDX-License-Identifier: Apache-2.0
// A node's connection to the relay. A controller that has moved leaves its new address in the
// node's folder, or behind a signpost in the control store. For one thread, but for `heard_at`.
#pragma once

#include <atomic>

#include "yeto/fleet/node/node_credentials.h"
#include "yeto/fleet/relay/folder_transfer.h"
#include "yeto/fleet/relay/relay.h"

namespace yeto::fleet {

// Whether the relay has refused this node, so that asking again is of no use.
bool is_for_good(const Error& error);

class RelayLink {
 public:
  using Say = std::function<void(const std::string&)>;
  RelayLink(RunPaths paths, Ticket ticket, const NodeCredentials& credentials, Say say)
      : paths_(std::move(paths)),
        ticket_(std::move(ticket)),
        credentials_(credentials),
        say_(std::move(say)) {}

  // One try. It fails as RelayClient::call does.
  Result<Reply> call(const Request& request);
  // A connection for another thread, which must end before this object.
  RelayCall another() const;
  void reconnect() { client_.reset(); }  // With a new certificate.
  void set_signpost(std::string url) { signpost_ = std::move(url); }

  bool is_away() const { return is_away_; }  // At the last call.
  Nanos heard_at() const { return heard_at_; }
  // Both ends of the last call that has succeeded.
  const net::Address& relay() const { return relay_; }
  const std::string& own_host() const { return own_host_; }

 private:
  Result<net::Address> address() const;
  void follow_signpost();

  const RunPaths paths_;
  const Ticket ticket_;
  const NodeCredentials& credentials_;
  const Say say_;
  std::optional<RelayClient> client_;
  net::Address relay_;
  std::string signpost_, own_host_;
  Nanos next_signpost_ = 0;
  std::atomic<Nanos> heard_at_ = monotonic_now();
  bool is_away_ = false;
};

}  // namespace yeto::fleet
