// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/relay/renewed_login.h"

#include <cstdlib>

#include "yeto/base/words.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/run/registry.h"

namespace yeto::fleet {

std::filesystem::path renewed_login_file(const RunPaths& paths) {
  std::error_code problem;
  return std::filesystem::absolute(paths.security() / "renewed-credentials", problem);
}

Status add_to_renewed_login(const RunPaths& paths, const std::string& lines) {
  const std::filesystem::path file = renewed_login_file(paths);
  const std::string before = read_text_file(file).value_or("");
  return before.ends_with(lines) ? Unit{} : put_file(file, before + lines, 0600);
}

void remove_renewed_login(const RunPaths& paths) {
  std::error_code problem;
  std::filesystem::remove(renewed_login_file(paths), problem);
}

void follow_renewed_login(const RunPaths& paths) {
  ::setenv(kRenewedLoginVariable, renewed_login_file(paths).c_str(), 1);
}

std::string renewed_variable(const std::string& name, const std::string& fallback) {
  std::string value = variable(name);
  for (const std::string& line :
       split(read_text_file(variable(kRenewedLoginVariable)).value_or(""), '\n')) {
    if (line.starts_with(name + "=")) {
      value = line.substr(name.size() + 1);
    }
  }
  return value.empty() ? fallback : value;
}

}  // namespace yeto::fleet
