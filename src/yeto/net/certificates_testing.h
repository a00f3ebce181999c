// SPDX-License-Identifier: Apache-2.0
// Certificates for tests: a CA that signs what a test asks for and writes the files into a folder.
#pragma once

#include <filesystem>
#include <string>
#include <vector>

#include "yeto/base/files.h"
#include "yeto/net/authority.h"
#include "yeto/net/tls.h"

namespace yeto::net {

class TestCa {
 public:
  // Files go into `folder`, which must exist.
  explicit TestCa(std::filesystem::path folder, const std::string& name = "ca")
      : folder_(std::move(folder)), name_(name), authority_(Authority::make(name, {})) {
    write(ca_file(), authority_.certificate);
  }

  std::filesystem::path ca_file() const { return folder_ / (name_ + ".pem"); }

  // A certificate that names `uris`, its key, and this CA.
  TlsFiles issue(const std::string& name, const std::vector<std::string>& uris,
                 Validity validity = {}) const {
    const KeyPair key = make_key_pair();
    const TlsFiles files{folder_ / (name_ + "-" + name + ".pem"),
                         folder_ / (name_ + "-" + name + ".key"), ca_file()};
    write(files.cert, authority_.issue(key.public_key, uris, validity).value());
    write(files.key, key.private_key);
    return files;
  }

 private:
  static void write(const std::filesystem::path& path, const std::string& text) {
    const Status written = write_file_atomic(path, text, 0600);
    YETO_CHECK(written.has_value(), "a test's folder cannot be written");
  }

  const std::filesystem::path folder_;
  const std::string name_;
  const Authority authority_;
};

}  // namespace yeto::net
