// SPDX-License-Identifier: Apache-2.0
// Copies of large files that take no time and no space.
#pragma once

#include <filesystem>

#include "yeto/base/result.h"

namespace yeto::fleet {

// Hard-links the file or folder `place` into `to`, under its name relative to `root`. It is copied
// where links are impossible. A missing `place` is no error. kIo.
Status link_files(const std::filesystem::path& root, const std::filesystem::path& place,
                  const std::filesystem::path& to);

}  // namespace yeto::fleet
