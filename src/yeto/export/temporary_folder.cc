// SPDX-License-Identifier: Apache-2.0
#include "yeto/export/temporary_folder.h"

#include <unistd.h>  // mkdtemp on macOS

#include <cerrno>
#include <cstdlib>
#include <string>
#include <utility>

namespace yeto::exporting {

namespace fs = std::filesystem;

Result<TemporaryFolder> TemporaryFolder::make() {
  std::error_code problem;
  std::string name = (fs::temp_directory_path(problem) / "yeto-XXXXXX").string();
  if (problem || ::mkdtemp(name.data()) == nullptr) {
    return fail(io_error("cannot create a temporary folder", name, errno));
  }
  return TemporaryFolder(std::move(name));
}

TemporaryFolder::~TemporaryFolder() {
  if (!path_.empty()) {
    std::error_code ignored;
    fs::remove_all(path_, ignored);
  }
}

TemporaryFolder::TemporaryFolder(TemporaryFolder&& other) noexcept
    : path_(std::exchange(other.path_, {})) {}

}  // namespace yeto::exporting
