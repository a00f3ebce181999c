// SPDX-License-Identifier: Apache-2.0
// Whether a run's state and result bypass its head node. Planner and launch both ask here. Pure.
#pragma once

#include <algorithm>
#include <cstddef>
#include <string>

#include "yeto/config/conditions.h"
#include "yeto/fleet/spec/gpu.h"
#include "yeto/fleet/spec/lasting_place.h"
#include "yeto/fleet/spec/lone_island.h"
#include "yeto/fleet/spec/run_place.h"

namespace yeto::fleet {

// True if the run has one island, on another machine, which writes its checkpoints, versions and
// result straight to the bucket of --checkpoint-copy or --control-store. `flags` must already have
// the control store that a launch chooses by itself. Without --gpu, the island counts as rented.
inline bool state_goes_to_bucket(const FlagValues& flags, std::size_t islands) {
  const std::string place = flags.text("checkpoint-copy", flags.text("control-store"));
  if (islands != 1 || !Place(place).is_bucket() || has_temporary_bucket(flags) ||
      !(config::trains_alone(flags) || would_train_alone(flags))) {
    return false;
  }
  // A cluster's compute nodes often cannot reach a bucket.
  const auto uses_controller = [](const Slot& slot) {
    return slot.cloud == "local" || slot.is_slurm();
  };
  return !flags.has("gpu") ||
         std::ranges::none_of(parse_fleet(flags.text("gpu")).fleet.slots, uses_controller);
}

}  // namespace yeto::fleet
