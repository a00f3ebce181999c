// SPDX-License-Identifier: Apache-2.0
// Where an island's training outlives both the island and the head node. Pure, thread-safe.
#pragma once

#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

enum class LastingPlace {
  kNone,
  kStore,     // The head has copied the state to a store already, so the island saves nothing.
  kHostDisk,  // The user's own host, outside the node folder.
  kOutput,    // The `rescued` part of a remote --output.
};

// `flags` must already have the control store that a launch chooses by itself.
LastingPlace lasting_place(const FlagValues& flags, const Slot& island);

}  // namespace yeto::fleet
