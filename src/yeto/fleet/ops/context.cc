// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/context.h"

#include <poll.h>

#include "yeto/base/words.h"
#include "yeto/fleet/catalogue/catalogue.h"
#include "yeto/fleet/providers/providers.h"

namespace yeto::fleet::ops {

void sleep_seconds(double duration) {
  ::poll(nullptr, 0, static_cast<int>(std::min(duration, 1e6) * 1000));
}

Result<std::vector<std::string>> named_clouds(const FlagValues& flags) {
  std::vector<std::string> all;
  std::ranges::transform(catalogue().clouds, std::back_inserter(all), &Cloud::name);
  std::vector<std::string> out =
      flags.has("clouds") ? split(plain_name(flags.text("clouds")), ',') : all;
  for (const std::string& name : out) {
    if (catalogue().cloud(name) == nullptr) {
      return fail(ErrorCode::kCloudUnknown, strf("--clouds: unknown cloud \"{}\"", name), "",
                  "known clouds: " + joined(all));
    }
  }
  return out;
}

Result<Hardware> probe_host(const Slot& slot, int rank) {
  return Providers().hosts.run({.slot = slot}, rank, probe_script()).and_then(parse_hardware);
}

Status write_next_state(const RunPaths& paths, StoredState state) {
  state.updated_at = wall_now();
  state.seq += 1;
  return write_state(paths, state);
}

}  // namespace yeto::fleet::ops
