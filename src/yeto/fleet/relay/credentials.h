// SPDX-License-Identifier: Apache-2.0
// The run's CA and what it signs. A ticket is a short-lived certificate that may only enrol, so the
// relay never speaks with anybody unknown. Thread-safe.
#pragma once

#include <compare>
#include <optional>
#include <span>

#include "yeto/fleet/relay/messages.h"
#include "yeto/fleet/run/run_record.h"
#include "yeto/net/tls.h"

namespace yeto::fleet {

// In a ticket for `yeto join`. Its attempt is any number, its rank how often it may be used again.
inline constexpr int kAnySeat = -1;
// So long a node that has lost its seat is still let in by the syncer. The others renew theirs.
inline constexpr long kNodeCertificateS = 86400;

struct NodePlace {
  int seat = 0;
  int attempt = 0;
  int rank = 0;
  auto operator<=>(const NodePlace&) const = default;
  std::string text() const { return strf("{}-a{}-n{}", seat, attempt, rank); }
};
// By "yeto://RUN/<role>/<place>" among the URIs of a certificate; role: ticket or node.
std::optional<NodePlace> place_of(std::span<const std::string> uris, const std::string& run_id,
                                  std::string_view role);

// The CA, and certificates for the syncer, the controller and the islands beside them.
Status write_credentials(const RunPaths& paths, const RunRecord& record);
Status write_identity(const RunPaths& paths, const std::string& who, const std::string& certificate,
                      const std::string& private_key);
Result<std::shared_ptr<const net::Tls>> load_tls(const RunPaths& paths, const std::string& who);

// These need the CA's key: kNotFound in a copy of the run that lacks it. The caller adds the relay.
Result<Ticket> issue_ticket(const RunPaths& paths, const std::string& run_id, NodePlace place,
                            long valid_s);
// For the relay and, as the learner of its seat, for the syncer.
Result<std::string> issue_node(const RunPaths& paths, const std::string& run_id, NodePlace place,
                               const std::string& public_key);

}  // namespace yeto::fleet
