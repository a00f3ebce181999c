// SPDX-License-Identifier: Apache-2.0
// Flags of `yeto launch` that do not fit each other or the fleet. Pure functions.
#pragma once

#include <cstddef>
#include <vector>

#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

// All errors that involve more than one flag or the number of islands (0 if it is not known yet).
std::vector<FlagError> launch_conflicts(const FlagValues& values, std::size_t islands);

}  // namespace yeto::fleet
