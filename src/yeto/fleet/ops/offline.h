// SPDX-License-Identifier: Apache-2.0
// With --offline, a command that starts nothing contacts nothing.
#pragma once

#include <cstdlib>

#include "yeto/config/flags.h"

namespace yeto::fleet::ops {

inline bool contacts_nothing(const config::FlagValues& launch_flags) {
  return launch_flags.on("offline") && launch_flags.on("dry-run");
}

// From now on, child processes read only the Hub's cache, and is_kept_offline() holds.
inline void keep_children_offline() {
  ::setenv("HF_HUB_OFFLINE", "1", 1);
  ::setenv("YETO_OFFLINE", "1", 1);
}

inline bool is_kept_offline() { return std::getenv("YETO_OFFLINE") != nullptr; }

}  // namespace yeto::fleet::ops
