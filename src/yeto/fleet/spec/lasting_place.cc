// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/lasting_place.h"

#include "yeto/config/conditions.h"

namespace yeto::fleet {

LastingPlace lasting_place(const FlagValues& flags, const Slot& island) {
  const FlagName copy =
      config::is_rl(flags) ? FlagName("snapshot-store") : FlagName("checkpoint-copy");
  if (flags.has("control-store") || flags.has(copy)) {
    return LastingPlace::kStore;
  }
  if (island.cloud == "ssh") {
    return LastingPlace::kHostDisk;
  }
  const std::string output = flags.text("output");
  const bool is_url = output.find("://") != std::string::npos && !output.starts_with('/');
  const bool is_remote = output.starts_with("hub:") || (is_url && !output.starts_with("file:"));
  return island.is_rented() && is_remote ? LastingPlace::kOutput : LastingPlace::kNone;
}

}  // namespace yeto::fleet
