// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/backends.h"

#include <algorithm>

#include "yeto/config/conditions.h"
#include "yeto/config/rules.h"

namespace yeto::fleet {

const DeviceKind& slot_device(const Slot& slot) {
  const Card* card = catalogue().card(slot.gpu);
  const DeviceKind* device = card != nullptr ? find_device(card->device) : nullptr;
  return device != nullptr ? *device : *find_device("cuda");
}

std::string backend_of(const FlagValues& flags, const Slot& slot) {
  const std::string_view only = slot_device(slot).backend;
  return slot.option("backend",
                     only.empty() ? flags.text("island-backend", "torch") : std::string(only));
}

int fleet_expert_rank(const FlagValues& flags) {
  int rank = config::expert_rank(flags);
  FlagValues own = flags;
  const auto limit = [&](const Slot& choice) {
    own.set("island-backend", {backend_of(flags, choice), "", "rule"});
    rank = std::min(rank, config::expert_rank(own));
  };
  for (const Slot& slot : parse_fleet(flags.text("gpu")).fleet.slots) {
    limit(slot);
    std::ranges::for_each(slot.others, limit);
  }
  return rank;
}

bool takes_layout(const FlagValues& flags, const Slot& slot) {
  const std::string backend = backend_of(flags, slot);
  if (backend == "torch") {
    return config::is_rl(flags) && flags.text("island-backend") != "megatron";
  }
  return backend != "mlx";
}

std::int64_t threads_of(const FlagValues& flags, const Slot& slot) {
  const std::int64_t all = std::stoll(slot.option("threads", std::to_string(slot.count)));
  return std::max<std::int64_t>(1, all - flags.integer("rl-rollout-gpus"));
}

int trainer_ranks(const FlagValues& flags, const Slot& slot, const DeviceKind& device) {
  if (device.accelerator) {
    return slot.count - static_cast<int>(flags.integer("rl-rollout-gpus"));
  }
  if (flags.on("rl-elastic")) {
    return static_cast<int>(threads_of(flags, slot));
  }
  if (slot.has("ranks")) {
    return std::stoi(slot.option("ranks"));
  }
  return flags.given("ranks") ? static_cast<int>(flags.integer("ranks")) : 1;
}

void apply_backend(FlagValues& flags, const Slot& slot) {
  const auto change = [&](FlagName flag, const std::string& text, const char* preset) {
    if (text != flags.text(flag, preset)) {
      flags.set(flag, {text, "", "rule"});
    }
  };
  const bool splits = takes_layout(flags, slot);
  for (const auto& [option, flag] : kLayoutOptions) {
    change(flag, slot.option(option, splits ? flags.text(flag, "1") : "1"), "1");
  }
  change("island-backend", backend_of(flags, slot), "torch");
}

}  // namespace yeto::fleet
