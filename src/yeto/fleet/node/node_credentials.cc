// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/node_credentials.h"

#include "yeto/base/files.h"
#include "yeto/fleet/relay/files.h"

namespace yeto::fleet {

Status NodeCredentials::load() {
  YETO_TRY(put_file(paths_.certificate("ca"), ticket_.ca));
  if (may_return_ && load_earlier_key()) {
    return Unit{};
  }
  YETO_TRY(write_identity(paths_, "ticket", ticket_.certificate, ticket_.private_key));
  const auto tls = load_tls(paths_, "ticket");
  if (!tls) {
    const std::string& what = tls.error().what;
    return fail(ErrorCode::kTicket,
                "the ticket cannot be used" + what.substr(std::min(what.find(':'), what.size())),
                "", "get a new ticket, and check this machine's clock");
  }
  tls_ = *tls;
  return Unit{};
}

bool NodeCredentials::load_earlier_key() {
  const auto tls = load_tls(paths_, "node");
  const auto private_key = read_text_file(paths_.private_key("node"));
  const auto public_key = read_text_file(public_key_file());
  if (!tls || !private_key || !public_key) {
    return false;
  }
  tls_ = *tls;
  key_ = {*private_key, *public_key};
  is_enrolled_ = true;
  return true;
}

Status NodeCredentials::take_certificate(const std::string& certificate) {
  is_enrolled_ = true;
  YETO_TRY(may_return_ ? put_file(public_key_file(), key_.public_key) : Unit{});
  YETO_TRY(write_identity(paths_, "node", certificate, key_.private_key));
  YETO_ASSIGN(tls_, load_tls(paths_, "node"));
  const int seat = place_of(tls_->own_uris(), ticket_.run_id, "node").value_or(NodePlace{}).seat;
  return write_identity(paths_, strf("seat-{}", seat), certificate, key_.private_key);
}

void NodeCredentials::remove_certificate() const {
  std::error_code problem;
  std::filesystem::remove(paths_.certificate("node"), problem);
}

}  // namespace yeto::fleet
