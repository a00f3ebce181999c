// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/home.h"

#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <cstdlib>

namespace yeto {

std::filesystem::path yeto_home() {
  if (const char* const home = std::getenv("YETO_HOME"); home != nullptr && *home != '\0') {
    return std::filesystem::absolute(home).lexically_normal();
  }
  const char* const user_home = std::getenv("HOME");
  return std::filesystem::path(user_home == nullptr ? "" : user_home) / ".yeto";
}

void make_private(const std::filesystem::path& path) {
  struct stat info{};
  if (::stat(path.c_str(), &info) == 0 && info.st_uid == ::geteuid() &&
      (info.st_mode & S_ISVTX) == 0 && (info.st_mode & 077) != 0) {
    ::chmod(path.c_str(), info.st_mode & 07700);  // Some file systems have no modes.
  }
}

Status create_private_folders(const std::filesystem::path& folder) {
  std::filesystem::path path;
  for (const std::filesystem::path& part : folder) {
    path /= part;
    if (::mkdir(path.c_str(), 0700) == 0) {
      continue;
    }
    const int cause = errno;
    if (std::error_code problem; !std::filesystem::is_directory(path, problem)) {
      return fail(io_error("cannot create folder", path.string(), cause));
    }
  }
  return Unit{};
}

}  // namespace yeto
