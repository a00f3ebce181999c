// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/neighbours.h"

#include <ifaddrs.h>
#include <netdb.h>
#include <netinet/in.h>

#include <array>

#include "yeto/base/capture.h"
#include "yeto/net/connection.h"

namespace yeto::fleet {

std::string interface_of(const std::string& host) {
  ifaddrs* all = nullptr;
  if (::getifaddrs(&all) != 0) {
    return "";
  }
  std::string out;
  for (const ifaddrs* one = all; one != nullptr; one = one->ifa_next) {
    std::array<char, NI_MAXHOST> text{};
    const sockaddr* address = one->ifa_addr;
    if (address != nullptr &&
        ::getnameinfo(address,
                      address->sa_family == AF_INET ? sizeof(sockaddr_in) : sizeof(sockaddr_in6),
                      text.data(), text.size(), nullptr, 0, NI_NUMERICHOST) == 0 &&
        host == text.data()) {
      out = one->ifa_name;
    }
  }
  ::freeifaddrs(all);
  return out;
}

Result<net::Address> free_port(const std::string& host) {
  net::Loop loop;
  YETO_ASSIGN(const auto listener, net::Listener::open(loop, {host, 0}, [](auto) {}));
  return listener->address();
}

bool aws_gives_notice() {
  const Result<Captured> asked = run_captured({"sh", "-c", R"sh(
at=${AWS_EC2_METADATA_SERVICE_ENDPOINT:-http://169.254.169.254}; at=${at%/}/latest
ask() { curl -sf -m 1 --noproxy '*' "$@"; }
token=$(ask -X PUT -H 'X-aws-ec2-metadata-token-ttl-seconds: 30' "$at/api/token") &&
  echo "X-aws-ec2-metadata-token: $token" | ask -H @- "$at/meta-data/spot/instance-action"
)sh"});
  return asked && asked->exit == 0;
}

}  // namespace yeto::fleet
