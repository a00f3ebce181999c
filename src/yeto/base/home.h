// SPDX-License-Identifier: Apache-2.0
// Yeto's home, and other folders that only their user may enter. Thread-safe.
#pragma once

#include <filesystem>

#include "yeto/base/result.h"

namespace yeto {

// $YETO_HOME, else ~/.yeto. It may not exist.
std::filesystem::path yeto_home();

// Takes all permissions from the group and others, if this user owns the file or folder. A folder
// with the sticky bit, such as /tmp, is meant for all users and keeps its mode.
void make_private(const std::filesystem::path& path);
// Creates the folder and its missing parents with mode 0700. One that exists keeps its mode. kIo.
Status create_private_folders(const std::filesystem::path& folder);

}  // namespace yeto
