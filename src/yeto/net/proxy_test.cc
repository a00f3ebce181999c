// SPDX-License-Identifier: Apache-2.0
#include "yeto/net/proxy.h"

#include <gtest/gtest.h>

namespace yeto::net {
namespace {

TEST(Proxy, SendsTheCredentialsOfItsUrl) {
  // The example of RFC 7617.
  const Proxy proxy = parse_proxy("http://Aladdin:open%20sesame@gate:3128/").value();
  EXPECT_EQ(proxy.address.text(), "gate:3128");
  EXPECT_EQ(proxy.connect_request({"::2", 7}),
            "CONNECT [::2]:7 HTTP/1.1\r\nHost: [::2]:7\r\n"
            "Proxy-Authorization: Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==\r\n\r\n");
  EXPECT_EQ(parse_proxy("gate").value().address.text(), "gate:80");
  EXPECT_EQ(parse_proxy("me:a@b@[::2]").value().credentials, "me:a@b");
}

TEST(Proxy, RefusesOtherUrlsWithoutRepeatingThem) {
  for (const char* url : {"socks5://me:secret@gate:1", "https://me:secret@gate", "me:secret",
                          "http://me:secret/@gate", "http://me:secret@"}) {
    const Result<Proxy> proxy = parse_proxy(url);
    ASSERT_FALSE(proxy) << url;
    EXPECT_EQ(proxy.error().text().find("secret"), std::string::npos);
  }
}

TEST(Proxy, OnlyASuccessfulResponseOpensTheTunnel) {
  const Proxy proxy{{"gate", 1}};
  EXPECT_TRUE(proxy.check_response("HTTP/1.0 200 Connection established\r\n\r\n", {"box", 2}));
  for (const char* head : {"HTTP/1.1 403 No", "HTTP/1.1 407 No", "SSH-2.0", ""}) {
    EXPECT_FALSE(proxy.check_response(head, {"box", 2})) << head;
  }
}

TEST(Proxy, NoProxyNamesHostsDomainsAndNetworks) {
  for (const char* list : {"*", "a, Box.Lab.example", ".lab.example", "*.example", "example:7"}) {
    EXPECT_TRUE(bypasses_proxy({"box.lab.example", 7}, list)) << list;
  }
  for (const char* list : {"", ",", "ab.example", "box", "example:8", "10.0.0.0/8"}) {
    EXPECT_FALSE(bypasses_proxy({"box.lab.example", 7}, list)) << list;
  }
  EXPECT_TRUE(bypasses_proxy({"10.7.0.1", 7}, "10.0.0.0/8"));
  EXPECT_FALSE(bypasses_proxy({"11.7.0.1", 7}, "10.0.0.0/8"));
  EXPECT_TRUE(bypasses_proxy({"localhost", 7}, ""));
}

}  // namespace
}  // namespace yeto::net
