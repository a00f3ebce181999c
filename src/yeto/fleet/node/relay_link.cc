// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/relay_link.h"

#include "yeto/base/files.h"
#include "yeto/fleet/node/neighbours.h"
#include "yeto/fleet/relay/files.h"

namespace yeto::fleet {
namespace {

constexpr Nanos kSignpostPoll = 15 * kSecond;

}  // namespace

bool is_for_good(const Error& error) {
  return error.code == ErrorCode::kTicket || error.code == ErrorCode::kRefused ||
         error.code == ErrorCode::kNotFound;
}

Result<Reply> RelayLink::call(const Request& request) {
  if (!signpost_.empty() && monotonic_now() >= next_signpost_) {
    follow_signpost();
  }
  YETO_ASSIGN(const net::Address relay, address());
  if (!client_ || client_->address() != relay) {
    client_.emplace(relay, credentials_.tls(), ticket_.run_id);
  }
  Result<Reply> answer = client_->call(request);
  is_away_ = !answer && !is_for_good(answer.error());
  YETO_ASSIGN(Reply reply, std::move(answer));
  heard_at_ = monotonic_now();
  next_signpost_ = heard_at_ + kSignpostPoll;
  relay_ = relay;
  own_host_ = client_->own_host();
  return reply;
}

RelayCall RelayLink::another() const {
  const auto client = std::make_shared<std::optional<RelayClient>>();
  return [this, client](const Request& request) -> Result<Reply> {
    YETO_ASSIGN(const net::Address relay, address());
    if (!*client || (*client)->address() != relay) {
      YETO_ASSIGN(auto tls, load_tls(paths_, "node"));
      client->emplace(relay, std::move(tls), ticket_.run_id);
    }
    Result<Reply> reply = (*client)->call(request);
    if (!reply) {
      client->reset();  // The certificate may have been renewed.
    }
    return reply;
  };
}

Result<net::Address> RelayLink::address() const {
  return net::parse_address(read_text_file(paths_.relay_address()).value_or(ticket_.relay));
}

// Whoever answers there must still show the certificate of this run.
void RelayLink::follow_signpost() {
  const std::filesystem::path file = paths_.security() / "signpost";
  const auto found =
      put_file(file, signpost_, 0600).and_then([&](Unit) { return read_signpost(file); });
  if (found && read_text_file(paths_.relay_address()) != found->text() &&
      put_file(paths_.relay_address(), found->text())) {
    say_("the relay is at " + found->text());
  }
  next_signpost_ = monotonic_now() + kSignpostPoll;
}

}  // namespace yeto::fleet
