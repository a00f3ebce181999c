// SPDX-License-Identifier: Apache-2.0
// What a node identifies itself with: first its ticket, and then a certificate for its own key.
#pragma once

#include "yeto/fleet/relay/credentials.h"
#include "yeto/net/authority.h"

namespace yeto::fleet {

class NodeCredentials {
 public:
  // With `may_return`, the key and certificate of an earlier process are used while they are valid.
  NodeCredentials(RunPaths paths, Ticket ticket, bool may_return)
      : paths_(std::move(paths)), ticket_(std::move(ticket)), may_return_(may_return) {}

  // Fails with kTicket.
  Status load();
  // Always for the same key, so that the learner never finds a pair that does not fit.
  Status take_certificate(const std::string& certificate);
  // The node cannot return after this.
  void remove_certificate() const;

  const std::shared_ptr<const net::Tls>& tls() const { return tls_; }
  const std::string& public_key() const { return key_.public_key; }
  bool is_enrolled() const { return is_enrolled_; }

 private:
  bool load_earlier_key();
  std::filesystem::path public_key_file() const { return paths_.security() / "node.pub"; }

  const RunPaths paths_;
  const Ticket ticket_;
  const bool may_return_;
  net::KeyPair key_ = net::make_key_pair();
  std::shared_ptr<const net::Tls> tls_;
  bool is_enrolled_ = false;
};

}  // namespace yeto::fleet
