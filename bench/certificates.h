// SPDX-License-Identifier: Apache-2.0
// A certificate authority for benchmarks, in a temporary folder.
#pragma once

#include <unistd.h>

#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <memory>
#include <string>
#include <system_error>

#include "yeto/base/format.h"
#include "yeto/net/certificates_testing.h"

namespace yeto::bench {

class Certificates {
 public:
  Certificates() : folder_(make_folder()), authority_(folder_) {}
  ~Certificates() {
    std::error_code ignored;
    std::filesystem::remove_all(folder_, ignored);
  }
  Certificates(const Certificates&) = delete;
  Certificates& operator=(const Certificates&) = delete;

  // The next call with this name replaces the files.
  net::TlsFiles files(const std::string& uri, const std::string& name = "bench") const {
    return authority_.issue(name, {uri});
  }

  std::shared_ptr<const net::Tls> tls(const std::string& uri) const {
    const auto loaded = net::Tls::load(files(uri));
    if (!loaded) {
      std::fputs(loaded.error().text().c_str(), stderr);
      std::exit(1);
    }
    return *loaded;
  }

 private:
  static std::filesystem::path make_folder() {
    auto folder = std::filesystem::temp_directory_path() /
                  strf("yeto-bench-{}-certificates", static_cast<int>(::getpid()));
    std::filesystem::create_directories(folder);
    return folder;
  }

  const std::filesystem::path folder_;
  const net::TestCa authority_;
};

}  // namespace yeto::bench
