// SPDX-License-Identifier: Apache-2.0
// One place in a bucket serves for all stores of a rented run that have no flag. Pure.
//
//   PLACE                  the control store, with the copy of the checkpoint
//   PLACE/NAME/cache       --cache-store
//   PLACE/NAME/snapshots   --snapshot-store
//   PLACE/NAME/rl          --rl-store
#pragma once

#include <string>

#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

enum class StoreKind { kCache, kSnapshots, kRl };

// The control store of a rented run without that flag: beside --output, or else below another
// store. Empty if no flag names such a place.
std::string default_control_store(const FlagValues& flags);

// Whether the run may rent machines.
bool gets_default_stores(const FlagValues& flags);

// Where a store without its flag belongs. Empty if the run has no place for it.
std::string default_store(const FlagValues& flags, StoreKind kind);
// Whether Yeto has placed that store there by itself, so that all in it is Yeto's own.
bool has_default_store(const FlagValues& flags, StoreKind kind);
// Sets the store's flag to default_store(), unless it has a value.
void use_default_store(FlagValues& flags, StoreKind kind);
// The same for --rl-store, if the run has rollout islands or a teacher's.
void use_default_rl_store(FlagValues& flags);

}  // namespace yeto::fleet
