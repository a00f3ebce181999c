// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/server/finish.h"

#include <algorithm>
#include <memory>
#include <vector>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/rng.h"
#include "yeto/net/connection.h"
#include "yeto/net/loop.h"
#include "yeto/net/tls.h"
#include "yeto/sync/link/framed_stream.h"
#include "yeto/sync/server/door.h"
#include "yeto/sync/server/records.h"
#include "yeto/sync/server/server.h"
#include "yeto/wire/codec.h"
#include "yeto/wire/identity.h"

namespace yeto::sync {
namespace {

constexpr Nanos kFinishConnectLimit = 5 * kSecond;
constexpr Nanos kFinishAnswerLimit = 15 * kSecond;

// One conversation as a controller: CHALLENGE → HELLO → WELCOME → FINISH → GOODBYE.
class FinishConversation {
 public:
  FinishConversation(EndpointRecord endpoint, const SessionKey& run_token,
                     std::shared_ptr<const net::Tls> tls, const FinishRequest& request)
      : endpoint_(std::move(endpoint)),
        key_(session_key(run_token, wire::Role::kController, wire::kNoSeat)),
        tls_(std::move(tls)),
        finish_(request.message) {}

  Status hold() {
    connecting_ = net::connect(
        loop_, {endpoint_.host, endpoint_.port}, kFinishConnectLimit,
        [this](Result<std::unique_ptr<net::Connection>> connection) {
          on_connected(std::move(connection));
        },
        tls_);
    loop_.run();
    return outcome_;
  }

 private:
  void on_connected(Result<std::unique_ptr<net::Connection>> connection) {
    if (!connection) {
      end(fail(ErrorCode::kUnreachable, connection.error().what, connection.error().where,
               "the syncer may have ended; see its log"));
      return;
    }
    const std::vector<std::string> uris = (*connection)->peer_uris();
    const std::string syncer = wire::syncer_identity(endpoint_.run_id);
    if (tls_ && std::find(uris.begin(), uris.end(), syncer) == uris.end()) {
      end(fail(ErrorCode::kPermission, strf("the peer's certificate does not name {}", syncer),
               stream_peer(), "check that the endpoint file belongs to this run"));
      return;
    }
    stream_ =
        std::make_unique<FramedStream>(loop_, std::move(*connection), wire::Direction::kToLearner);
    expect_next();
  }
  void expect_next() {
    stream_->expect_one_message(
        wire::max_payload(wire::Type::kRefused, wire::Direction::kToLearner), kFinishAnswerLimit,
        [this](Result<wire::Message> message) {
          if (!message) {
            on_lost(message.error());
          } else {
            on_message(*message);
          }
        });
  }
  void on_lost(const Error& error) {
    // A syncer with nothing left to do may close before its GOODBYE is read.
    const bool heard = asked_ && error.code == ErrorCode::kClosed;
    end(heard ? Status{Unit{}}
              : Status{fail(ErrorCode::kUnreachable, error.what, stream_peer(),
                            "the syncer did not accept the request")});
  }
  void on_message(const wire::Message& message) {
    if (const auto* challenge = std::get_if<wire::Challenge>(&message)) {
      wire::Hello hello;
      hello.run_id = endpoint_.run_id;
      hello.role = wire::Role::kController;
      hello.incarnation = random_u64();
      hello.device = "controller";
      hello.proof = wire::make_proof(key_, challenge->nonce, hello);
      stream_->send(hello);
    } else if (std::holds_alternative<wire::Welcome>(message)) {
      asked_ = true;
      stream_->send(finish_);
    } else if (const auto* refused = std::get_if<wire::Refused>(&message)) {
      end(fail(ErrorCode::kRefused, "the syncer refused: " + refused->text, stream_peer()));
      return;
    } else if (std::holds_alternative<wire::Goodbye>(message)) {
      end(Unit{});
      return;
    }
    expect_next();
  }
  std::string stream_peer() const { return net::Address{endpoint_.host, endpoint_.port}.text(); }
  void end(Status outcome) {
    outcome_ = std::move(outcome);
    loop_.stop();
  }

  const EndpointRecord endpoint_;
  const SessionKey key_;
  const std::shared_ptr<const net::Tls> tls_;
  const wire::Finish finish_;
  net::Loop loop_;
  std::unique_ptr<net::Connecting> connecting_;
  std::unique_ptr<FramedStream> stream_;
  bool asked_ = false;
  Status outcome_ = Unit{};
};

}  // namespace

Status request_finish(const FinishRequest& request) {
  YETO_ASSIGN(const std::string text, read_text_file(request.endpoint, 1 << 16));
  YETO_ASSIGN(EndpointRecord endpoint, parse_endpoint(text, request.endpoint));
  const net::Address address{endpoint.host, endpoint.port};
  if (!request.tls.any() && !request.insecure && !net::is_loopback(address)) {
    return fail(ErrorCode::kPermission, "the syncer is on another machine, and there is no TLS",
                address.text(), "give --tls-cert, --tls-key and --tls-ca, or --insecure");
  }
  SessionKey token{};
  std::shared_ptr<const net::Tls> tls;
  if (request.tls.any()) {
    YETO_ASSIGN(tls, net::Tls::load(request.tls));
  } else {
    YETO_ASSIGN(token, read_token_file(request.token_file));
  }
  return FinishConversation(std::move(endpoint), token, std::move(tls), request).hold();
}

}  // namespace yeto::sync
