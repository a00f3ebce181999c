// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/relay/relay.h"

#include <algorithm>
#include <utility>

#include "yeto/fleet/relay/files.h"
#include "yeto/wire/identity.h"

namespace yeto::fleet {
namespace {

constexpr Nanos kGreeting = 10 * kSecond;
constexpr Nanos kIdle = 600 * kSecond;
constexpr std::ptrdiff_t kStrangersMax = 256;

}  // namespace

// Messages on a connection, each after its length as u32. May be destroyed in its callbacks.
class Channel {
 public:
  using Lost = std::function<void(const Error&)>;
  Channel(std::unique_ptr<net::Connection> connection, const Lost& lost)
      : lost_(lost), connection_(std::move(connection)) {
    connection_->set_close_handler(lost);
  }
  const net::Connection& connection() const { return *connection_; }

  void send(const std::string& message, std::function<void()> sent = {}) {
    const auto frame = std::make_shared<Bytes>();
    ByteWriter out(*frame);
    out.number(static_cast<std::uint32_t>(message.size()));
    out.raw(as_bytes_view(message));
    const ByteView parts[] = {*frame};
    connection_->write(parts, frame, std::move(sent));
  }
  void receive(const std::function<void(std::string)>& done) {
    connection_->read_exactly(length_, [this, done] {
      const auto length = std::bit_cast<std::uint32_t>(length_);
      if (length == 0 || length > kMessageBytesMax) {
        std::exchange(lost_, {})(
            {ErrorCode::kProtocol, strf("invalid message length of {} bytes", length), "", ""});
        return;
      }
      message_.resize(length);
      connection_->read_exactly({reinterpret_cast<std::uint8_t*>(message_.data()), length},
                                [this, done] { done(std::exchange(message_, {})); });
    });
  }

 private:
  Lost lost_;
  std::array<std::uint8_t, 4> length_{};
  std::string message_;
  const std::unique_ptr<net::Connection> connection_;
};

Relay::Relay(Desk& desk) : desk_(desk) {}
Relay::~Relay() { loop_.stop(); }

Result<std::unique_ptr<Relay>> Relay::open(const net::Address& address,
                                           std::shared_ptr<const net::Tls> tls, Desk& desk) {
  auto out = std::make_unique<Relay>(desk);
  Relay* const relay = out.get();
  const auto accept = [relay](std::unique_ptr<net::Connection> connection) {
    relay->accept(std::move(connection));
  };
  YETO_ASSIGN(relay->listener_, net::Listener::open(relay->loop_, address, accept, std::move(tls)));
  relay->port_ = relay->listener_->address().port;
  relay->thread_ = JoiningThread([relay] { relay->loop_.run(); });
  return out;
}

void Relay::accept(std::unique_ptr<net::Connection> connection) {
  const auto is_stranger = [](const auto& entry) { return !entry.second.known; };
  if (std::ranges::count_if(peers_, is_stranger) >= kStrangersMax) {
    drop(std::ranges::find_if(peers_, is_stranger)->first);
  }
  connection->hand_over_to(desk_.run_id());  // A learner's connection goes to the syncer.
  const std::uint64_t id = next_id_++;
  peers_[id].channel =
      std::make_unique<Channel>(std::move(connection), [this, id](const Error&) { drop(id); });
  peers_[id].timer = loop_.after(kGreeting, [this, id] { drop(id); });
  expect_request(id);
}

// The next request is read when the reply is out, so a peer that does not read holds one at most.
void Relay::expect_request(std::uint64_t id) {
  peers_.at(id).channel->receive([this, id](const std::string& message) {
    Peer& peer = peers_.at(id);
    const Result<Reply> reply = decode_request(message).and_then([&](const Request& request) {
      return desk_.answer(peer.channel->connection().peer_uris(), request);
    });
    if (reply) {
      peer.known = true;
      loop_.cancel(std::exchange(peer.timer, loop_.after(kIdle, [this, id] { drop(id); })));
    }
    peer.channel->send(encode(reply), [this, id] { expect_request(id); });
  });
}

void Relay::drop(std::uint64_t id) {
  loop_.cancel(peers_.at(id).timer);
  peers_.erase(id);
}

RelayClient::RelayClient(net::Address address, std::shared_ptr<const net::Tls> tls,
                         std::string run_id)
    : address_(std::move(address)), tls_(std::move(tls)), run_id_(std::move(run_id)) {}
RelayClient::~RelayClient() = default;

Status RelayClient::connect() {
  Result<std::unique_ptr<net::Connection>> made =
      fail(ErrorCode::kTimeout, "the relay does not respond", address_.text());
  bool answered = false;
  const auto connecting = net::connect(
      loop_, address_, kGreeting / 2,
      [&](auto connection) {
        made = std::move(connection);
        answered = true;
      },
      tls_);
  loop_.run_until([&] { return answered; }, kGreeting);
  YETO_ASSIGN(auto connection, std::move(made));
  // Nodes and tickets have certificates of the same CA.
  if (std::ranges::count(connection->peer_uris(), wire::syncer_identity(run_id_)) == 0) {
    return fail(ErrorCode::kPermission, "the peer is not the relay of this run", address_.text());
  }
  own_host_ = connection->local().host;
  channel_ = std::make_unique<Channel>(std::move(connection), [this](const Error& error) {
    received_.emplace(fail(ErrorCode::kClosed, error.what, address_.text()));
  });
  return Unit{};
}

Result<Reply> RelayClient::call(const Request& request) {
  const bool is_new = !channel_;
  if (is_new) {
    YETO_TRY(connect());
  }
  received_.reset();
  channel_->send(encode(request));
  channel_->receive([this](std::string message) { received_.emplace(std::move(message)); });
  // A slow link may take its time; one on which nothing moves may not. The kernel takes a whole
  // message at once, so only what the peer has acknowledged counts as sent.
  const auto moved = [&connection = channel_->connection()] {
    return connection.bytes_in() + connection.bytes_out() - connection.unacknowledged_bytes();
  };
  Nanos moved_at = monotonic_now();
  auto is_over = [&, seen = moved()]() mutable {
    // A lost connection has nothing unacknowledged, which is no progress.
    if (!received_ && std::exchange(seen, moved()) != moved()) {
      moved_at = monotonic_now();
    }
    return received_.has_value();
  };
  for (std::uint64_t before = 0; !received_ && std::exchange(before, moved()) != moved();) {
    loop_.run_until(std::ref(is_over), kGreeting / 2);
  }
  if (received_ && *received_) {
    return decode_reply(**received_);
  }
  channel_.reset();
  if (is_new && monotonic_now() > moved_at + 2 * kSecond) {  // The handshake has just passed.
    return fail(net::stalled_connection(address_));
  }
  return received_ ? fail(received_->error())
                   : fail(ErrorCode::kTimeout, "the relay does not respond", address_.text());
}

Status RelayClient::download(const std::string& name, const std::filesystem::path& file) {
  while (true) {
    YETO_ASSIGN(const Reply reply, call({"get", name, size_of(file)}));
    YETO_TRY(append_to(file, reply.bytes));
    if (reply.bytes.size() < kChunkBytes) {
      return Unit{};
    }
  }
}

}  // namespace yeto::fleet
