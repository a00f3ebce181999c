// SPDX-License-Identifier: Apache-2.0
// HTTP proxies, which tunnel a connection after a CONNECT request (RFC 9110, section 9.3.6).
// No error contains a proxy's credentials.
#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "yeto/base/result.h"
#include "yeto/net/address.h"

namespace yeto::net {

// Only a process with this variable uses a proxy. Clusters often set HTTPS_PROXY for the internet,
// and reach their own machines directly.
inline constexpr const char* kUseProxyVariable = "YETO_USE_PROXY";

struct Proxy {
  Address address;
  std::string credentials = {};  // "user:password", or empty.

  std::string connect_request(const Address& target) const;
  // `head` is the response up to its empty line. Fails with kPermission or kUnreachable.
  Status check_response(std::string_view head, const Address& target) const;
};

// Parses [http://][USER:PASSWORD@]HOST[:PORT][/]. Fails with kConfig.
Result<Proxy> parse_proxy(std::string_view url);

// `no_proxy` has hosts, domains and IPv4 networks, separated by commas, or "*". Loopback is always
// reached directly.
bool bypasses_proxy(const Address& target, std::string_view no_proxy);

// Follows https_proxy and no_proxy, or else their upper-case forms. Fails with kConfig.
Result<std::optional<Proxy>> proxy_for(const Address& target);

}  // namespace yeto::net
