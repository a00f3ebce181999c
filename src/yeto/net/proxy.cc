// SPDX-License-Identifier: Apache-2.0
#include "yeto/net/proxy.h"

#include <openssl/evp.h>

#include <algorithm>
#include <asio/ip/network_v4.hpp>
#include <charconv>
#include <cstdio>
#include <cstdlib>

#include "yeto/base/bytes.h"
#include "yeto/base/format.h"
#include "yeto/base/words.h"

namespace yeto::net {
namespace {

std::string_view proxy_setting(const char* lower_name, const char* upper_name) {
  for (const char* name : {lower_name, upper_name}) {
    if (const char* value = std::getenv(name); value != nullptr && *value != '\0') {
      return value;
    }
  }
  return "";
}

std::string percent_decoded(std::string_view text) {
  std::string out;
  while (!text.empty()) {
    unsigned byte = 0;
    const bool is_escape =
        text.size() >= 3 && text.front() == '%' &&
        std::from_chars(text.data() + 1, text.data() + 3, byte, 16).ptr == text.data() + 3;
    out += is_escape ? static_cast<char>(byte) : text.front();
    text.remove_prefix(is_escape ? 3 : 1);
  }
  return out;
}

bool is_in_network(const std::string& host, const std::string& network) {
  asio::error_code bad_host;
  asio::error_code bad_network;
  const auto ip = asio::ip::make_address_v4(host, bad_host);
  const auto range = asio::ip::make_network_v4(network, bad_network);
  return !bad_host && !bad_network &&
         asio::ip::network_v4(ip, range.prefix_length()).network() == range.network();
}

}  // namespace

std::string Proxy::connect_request(const Address& target) const {
  std::string out = strf("CONNECT {} HTTP/1.1\r\nHost: {}\r\n", target.text(), target.text());
  if (!credentials.empty()) {
    Bytes base64(2 * credentials.size() + 4);
    const int size = EVP_EncodeBlock(base64.data(), as_bytes_view(credentials).data(),
                                     static_cast<int>(credentials.size()));
    out += strf("Proxy-Authorization: Basic {}\r\n",
                std::string(base64.begin(), base64.begin() + size));
  }
  return out + "\r\n";
}

Status Proxy::check_response(std::string_view head, const Address& target) const {
  int status = 0;
  if (std::sscanf(std::string(head).c_str(), "HTTP/1.%*1d %3d", &status) != 1) {
    return fail(ErrorCode::kUnreachable,
                strf("the proxy {} did not send an HTTP response", address.text()), target.text(),
                "check HTTPS_PROXY");
  }
  if (status == 407) {
    return fail(ErrorCode::kPermission,
                strf("the proxy {} needs a valid user and password (HTTP 407)", address.text()),
                target.text(), "set HTTPS_PROXY=http://USER:PASSWORD@" + address.text());
  }
  if (status / 100 != 2) {
    return fail(ErrorCode::kUnreachable,
                strf("the proxy {} did not open the connection (HTTP {})", address.text(), status),
                target.text(),
                strf("the proxy must allow CONNECT to port {}; to connect directly, add {} to "
                     "NO_PROXY",
                     target.port, target.host));
  }
  return Unit{};
}

Result<Proxy> parse_proxy(std::string_view url) {
  constexpr std::string_view kScheme = "http://";
  url.remove_prefix(url.starts_with(kScheme) ? kScheme.size() : 0);
  url.remove_suffix(url.ends_with('/') ? 1 : 0);
  const std::size_t at = url.rfind('@');
  std::string host(url.substr(at + 1));
  if (host.ends_with(']') || host.find(':') == host.npos) {
    host += ":80";
  }
  const Result<Address> address = parse_address(host);
  if (!address || url.find('/') != url.npos) {
    return fail(ErrorCode::kConfig, "HTTPS_PROXY is not the URL of an HTTP proxy", "",
                "write http://HOST:PORT or http://USER:PASSWORD@HOST:PORT, with %2F for a / in the "
                "password; SOCKS proxies and TLS to the proxy are not supported");
  }
  Proxy out{*address};
  if (at != url.npos) {
    out.credentials = percent_decoded(url.substr(0, at));
    out.credentials += out.credentials.find(':') == std::string::npos ? ":" : "";
  }
  return out;
}

bool bypasses_proxy(const Address& target, std::string_view no_proxy) {
  const std::string host = plain_name(target.host);
  const auto matches = [&](std::string entry) {
    std::erase(entry, ' ');
    if (entry == "*") {
      return true;
    }
    if (const Result<Address> with_port = parse_address(entry)) {
      entry = with_port->port == target.port ? with_port->host : "";
    }
    entry.erase(0, entry.find_first_not_of("*."));
    return !entry.empty() && (("." + host).ends_with("." + entry) || is_in_network(host, entry));
  };
  return is_loopback(target) || std::ranges::any_of(split(plain_name(no_proxy), ','), matches);
}

Result<std::optional<Proxy>> proxy_for(const Address& target) {
  const std::string_view url = proxy_setting("https_proxy", "HTTPS_PROXY");
  if (std::getenv(kUseProxyVariable) == nullptr || url.empty() ||
      bypasses_proxy(target, proxy_setting("no_proxy", "NO_PROXY"))) {
    return std::optional<Proxy>();
  }
  YETO_ASSIGN(Proxy proxy, parse_proxy(url));
  return std::optional(std::move(proxy));
}

}  // namespace yeto::net
