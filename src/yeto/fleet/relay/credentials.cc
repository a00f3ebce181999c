// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/relay/credentials.h"

#include <cstdio>

#include "yeto/base/files.h"
#include "yeto/net/authority.h"
#include "yeto/wire/identity.h"

namespace yeto::fleet {
namespace {

// They open nothing but this run, which may be resumed much later.
constexpr net::Validity kLifeOfRun{.until_s = 10L * 365 * 86400};

std::string uri_of(const std::string& run_id, std::string_view role) {
  return strf("yeto://{}/{}/", run_id, role);
}

std::string learner_uri(const std::string& run_id, int seat) {
  return wire::identity_of(run_id, wire::Role::kLearner, static_cast<std::uint32_t>(seat));
}

Result<net::Authority> authority_of(const RunPaths& paths) {
  net::Authority out;
  YETO_ASSIGN(out.certificate, read_text_file(paths.certificate("ca")));
  YETO_ASSIGN(out.private_key, read_text_file(paths.private_key("ca")));
  return out;
}

}  // namespace

std::optional<NodePlace> place_of(std::span<const std::string> uris, const std::string& run_id,
                                  std::string_view role) {
  const std::string begin = uri_of(run_id, role);
  for (const std::string& uri : uris) {
    NodePlace out;
    if (uri.starts_with(begin) && std::sscanf(uri.c_str() + begin.size(), "%d-a%d-n%d", &out.seat,
                                              &out.attempt, &out.rank) == 3) {
      return out;
    }
  }
  return std::nullopt;
}

Status write_identity(const RunPaths& paths, const std::string& who, const std::string& certificate,
                      const std::string& private_key) {
  YETO_TRY(write_file_atomic(paths.private_key(who), private_key, 0600));
  return write_file_atomic(paths.certificate(who), certificate, 0600);
}

Status write_credentials(const RunPaths& paths, const RunRecord& record) {
  const auto ca = net::Authority::make("yeto run " + record.run_id, kLifeOfRun);
  YETO_TRY(write_identity(paths, "ca", ca.certificate, ca.private_key));
  std::map<std::string, std::string> uris = {
      {"syncer", wire::syncer_identity(record.run_id)},
      {"controller", wire::identity_of(record.run_id, wire::Role::kController, wire::kNoSeat)}};
  for (int seat = 0; seat < std::ssize(record.islands); ++seat) {
    if (!record.offers.contains(seat)) {
      uris[strf("seat-{}", seat)] = learner_uri(record.run_id, seat);
    }
  }
  for (const auto& [who, uri] : uris) {
    const net::KeyPair key = net::make_key_pair();
    YETO_ASSIGN(const std::string certificate, ca.issue(key.public_key, {uri}, kLifeOfRun));
    YETO_TRY(write_identity(paths, who, certificate, key.private_key));
  }
  return Unit{};
}

Result<std::shared_ptr<const net::Tls>> load_tls(const RunPaths& paths, const std::string& who) {
  return net::Tls::load({paths.certificate(who), paths.private_key(who), paths.certificate("ca")});
}

Result<Ticket> issue_ticket(const RunPaths& paths, const std::string& run_id, NodePlace place,
                            long valid_s) {
  YETO_ASSIGN(const net::Authority ca, authority_of(paths));
  const net::KeyPair key = net::make_key_pair();
  YETO_ASSIGN(
      const std::string certificate,
      ca.issue(key.public_key, {uri_of(run_id, "ticket") + place.text()}, {.until_s = valid_s}));
  return Ticket{"", run_id, ca.certificate, certificate, key.private_key};
}

Result<std::string> issue_node(const RunPaths& paths, const std::string& run_id, NodePlace place,
                               const std::string& public_key) {
  YETO_ASSIGN(const net::Authority ca, authority_of(paths));
  return ca.issue(public_key,
                  {learner_uri(run_id, place.seat), uri_of(run_id, "node") + place.text()},
                  {.until_s = kNodeCertificateS});
}

}  // namespace yeto::fleet
