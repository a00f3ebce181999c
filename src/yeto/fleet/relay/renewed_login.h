// SPDX-License-Identifier: Apache-2.0
// The file with the credentials that a running process has got since it started. It has lines
// NAME=VALUE, which take the place of the environment's. The last line of a name counts, and an
// empty value removes the variable. Python reads it in bridge/credentials/login.py. Thread-safe.
#pragma once

#include <filesystem>
#include <string>

#include "yeto/base/result.h"
#include "yeto/fleet/run/run_paths.h"

namespace yeto::fleet {

inline constexpr const char* kRenewedLoginVariable = "YETO_CREDENTIALS_FILE";

// An absolute path. The file does not exist until something is renewed.
std::filesystem::path renewed_login_file(const RunPaths& paths);
// kIo.
Status add_to_renewed_login(const RunPaths& paths, const std::string& lines);
void remove_renewed_login(const RunPaths& paths);

// Makes this process and its children read the file. Call it before any thread starts.
void follow_renewed_login(const RunPaths& paths);
// The variable's newest value, or `fallback` if it has none.
std::string renewed_variable(const std::string& name, const std::string& fallback = "");

}  // namespace yeto::fleet
