// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/lone_island.h"

#include <algorithm>

#include "yeto/config/conditions.h"
#include "yeto/fleet/spec/backends.h"

namespace yeto::fleet {
namespace {

// Only the torch backend has Muon. The others get it from the syncer.
bool needs_syncer_optimizer(const config::FlagValues& flags) {
  if (!config::exchanges_gradients(flags) || flags.text("optimizer") != "muon") {
    return false;
  }
  const std::vector<Slot> slots = parse_fleet(flags.text("gpu")).fleet.slots;
  const Slot first = slots.empty() ? Slot{} : slots.front();
  const auto lacks_muon = [&](const Slot& slot) { return backend_of(flags, slot) != "torch"; };
  return lacks_muon(first) || std::ranges::any_of(first.others, lacks_muon);
}

}  // namespace

std::string_view given_merge_flag(const config::FlagValues& flags) {
  if (flags.integer("external-learners") > 0) {
    return "external-learners";
  }
  for (const config::FlagSpec& spec : config::flag_table()) {
    const bool is_about_merges = spec.affects == config::Affects::kMerges ||
                                 spec.name == "total-steps" || spec.name == "pipeline" ||
                                 spec.name == "min-round-ms";
    if (is_about_merges && spec.name != "exchange" && flags.given(spec.name) &&
        flags.text(spec.name) != "false") {
      return spec.name;
    }
  }
  return {};
}

bool would_train_alone(const config::FlagValues& flags) {
  if (flags.has("resume-run")) {
    return config::trains_alone(flags);
  }
  if (flags.given("exchange") && config::exchanges_gradients(flags)) {
    return false;  // That flag puts the optimizer at the syncer.
  }
  return !config::is_rl(flags) && given_merge_flag(flags).empty() && !needs_syncer_optimizer(flags);
}

}  // namespace yeto::fleet
