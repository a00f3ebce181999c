// SPDX-License-Identifier: Apache-2.0
// Making keys (EC P-256) and certificates (X.509 v3, RFC 5280) for Tls. All texts are PEM.
// Thread-safe.
#pragma once

#include <string>
#include <vector>

#include "yeto/base/result.h"

namespace yeto::net {

struct KeyPair {
  std::string private_key;
  std::string public_key;
};
KeyPair make_key_pair();

// Seconds from now. It begins in the past, so that a machine with a wrong clock gets far enough to
// be told so.
struct Validity {
  long from_s = -3600;
  long until_s = 3600;
};

struct Authority {
  std::string certificate;
  std::string private_key;

  static Authority make(const std::string& name, Validity validity);
  // A certificate that names `uris` and can sign no other. kConfig for a text that is no key.
  Result<std::string> issue(const std::string& public_key, const std::vector<std::string>& uris,
                            Validity validity) const;
};

}  // namespace yeto::net
