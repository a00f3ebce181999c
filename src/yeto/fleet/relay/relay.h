// SPDX-License-Identifier: Apache-2.0
// The two ends of a connection to the relay: one request, one reply, over mutual TLS.
#pragma once

#include <memory>

#include "yeto/fleet/relay/desk.h"
#include "yeto/net/connection.h"

namespace yeto::fleet {

class Channel;

// Serves a Desk on a thread of its own, until it is destroyed. A peer has 10 s for the handshake
// and its first request; of those that have not made it the 256 newest are kept.
class Relay {
 public:
  // `desk` outlives it. Errors of net::Listener::open.
  static Result<std::unique_ptr<Relay>> open(const net::Address& address,
                                             std::shared_ptr<const net::Tls> tls, Desk& desk);
  explicit Relay(Desk& desk);
  ~Relay();
  std::uint16_t port() const { return port_; }

 private:
  struct Peer {
    std::unique_ptr<Channel> channel;
    net::TimerId timer = 0;
    bool known = false;
  };
  void accept(std::unique_ptr<net::Connection> connection);
  void expect_request(std::uint64_t id);
  void drop(std::uint64_t id);

  Desk& desk_;
  net::Loop loop_;
  std::unique_ptr<net::Listener> listener_;
  std::uint16_t port_ = 0;
  std::map<std::uint64_t, Peer> peers_;
  std::uint64_t next_id_ = 0;
  JoiningThread thread_;
};

// Calls block, and connect if they must. Not thread-safe.
class RelayClient {
 public:
  RelayClient(net::Address address, std::shared_ptr<const net::Tls> tls, std::string run_id);
  ~RelayClient();

  // The Desk's errors; kUnreachable, kTimeout, kClosed; kPermission for a peer of another run.
  Result<Reply> call(const Request& request);
  // Appends what `file` lacks of the relay's.
  Status download(const std::string& name, const std::filesystem::path& file);
  const net::Address& address() const { return address_; }
  const std::string& own_host() const { return own_host_; }  // of the last connection

 private:
  Status connect();

  const net::Address address_;
  const std::shared_ptr<const net::Tls> tls_;
  const std::string run_id_;
  std::string own_host_;
  net::Loop loop_;
  std::unique_ptr<Channel> channel_;
  std::optional<Result<std::string>> received_;
};

}  // namespace yeto::fleet
