// SPDX-License-Identifier: Apache-2.0
// Flags of `yeto launch` that do not fit each other or the fleet. Pure functions.
#pragma once

#include <cstddef>
#include <string>
#include <vector>

#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

// All errors that involve more than one flag or the number of islands (0 if it is not known yet).
std::vector<FlagError> launch_conflicts(const FlagValues& values, std::size_t islands);

// A warning for each flag of `yeto launch` or `yeto shape` that has no effect on this fleet. The
// facts that FlagSpec::only_with may name are:
//   @rented   an island or the head node is rented
//   @modal    an island is on Modal
//   @remote   the run has more than plain islands on this machine
//   @planned  the planner runs; a launch on the user's own CPUs skips it
std::vector<std::string> fleet_warnings(config::Verb verb, const FlagValues& values);

// `yeto shape` only warns of flags for machines that are not rented, but a launch refuses them.
FlagValues without_unused_rental_flags(FlagValues values);

// As trainable_id, for the --model-kind of these flags.
Result<std::string> model_id(const FlagValues& values, std::string_view name);

// For a new run, --gpu and --external-learners imply each other: each join: island gets a seat, and
// a run that neither names machines nor has them chosen consists of those that join.
FlagValues with_joining_islands(FlagValues values);

}  // namespace yeto::fleet
