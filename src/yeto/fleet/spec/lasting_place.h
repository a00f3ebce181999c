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

// A run that has no such place gets a temporary bucket as its control store, if its head node is on
// a cloud where Yeto can create one.
bool wants_temporary_bucket(const FlagValues& flags);
bool can_create_bucket(std::string_view cloud);
std::string temporary_bucket_url(std::string_view cloud, const std::string& unique_id);
bool is_temporary_bucket(std::string_view url);
// Whether the run's control store is one. One that the user has named is the user's.
bool has_temporary_bucket(const FlagValues& flags);

}  // namespace yeto::fleet
