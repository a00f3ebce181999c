// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/neighbours.h"

#include <ifaddrs.h>
#include <netdb.h>
#include <netinet/in.h>

#include <array>

#include <algorithm>
#include <limits>
#include "yeto/base/capture.h"
#include "yeto/base/process.h"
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

Result<net::Address> read_signpost(const std::filesystem::path& url_file) {
  // Every node has Python, and not every one curl.
  constexpr const char* kFetch =
      "import sys, urllib.request as r\n"
      "sys.stdout.buffer.write(r.urlopen(open(sys.argv[1]).read()).read(300))";
  YETO_ASSIGN(const std::string python, find_python());
  const Nanos end = monotonic_now() + 10 * kSecond;
  YETO_ASSIGN(const Captured read, run_captured({python, "-c", kFetch, url_file.string()}, {},
                                                [&] { return monotonic_now() < end; }));
  return read.exit == 0 ? net::parse_address(read.out)
                        : fail(ErrorCode::kUnreachable, "the control store does not respond");
}

Result<LinkRates> measure_link(const std::function<Status(std::size_t, std::size_t)>& probe,
                               const std::function<Nanos()>& clock) {
  const auto timed = [&](std::size_t up, std::size_t down) -> Result<Nanos> {
    const Nanos begin = clock();
    YETO_TRY(probe(up, down));
    return std::max<Nanos>(clock() - begin, 1000);
  };
  Nanos rtt = std::numeric_limits<Nanos>::max();
  for (int turn = 0; turn < 3; ++turn) {
    YETO_ASSIGN(const Nanos took, timed(0, 0));
    rtt = std::min(rtt, took);
  }
  LinkRates out{.rtt_us = rtt / 1000};
  for (const bool up : {true, false}) {
    std::int64_t& kbit = up ? out.up_kbit : out.down_kbit;
    // The largest twice: the first time TCP's window still grows.
    for (const std::size_t part : {64U, 16U, 4U, 1U, 1U}) {
      const std::size_t bytes = kChunkBytes / part;
      YETO_ASSIGN(const Nanos took, timed(up ? bytes : 0, up ? 0 : bytes));
      const Nanos sending = std::max(took - rtt, took / 4);  // less than that is mostly jitter
      kbit = std::max(kbit, static_cast<std::int64_t>(bytes) * 8 * kMillisecond / sending);
      if (took > kSecond) {
        break;
      }
    }
  }
  return out;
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
