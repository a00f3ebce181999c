// SPDX-License-Identifier: Apache-2.0
// The data decides the automatic --seq-len. This lowers it to what the machines can hold.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "yeto/config/flags.h"
#include "yeto/fleet/resolve/facts.h"

namespace yeto::fleet::ops {

// Removes the default --seq-len and --overlong, so that the learner's check chooses them.
FlagValues without_automatic_length(FlagValues flags);

// The longest length that has a plan, if the automatic one in `data` has none. `flags` are those
// from before the data was counted.
std::optional<LowerLength> lower_length(const FlagValues& flags, const DataSize& data);

}  // namespace yeto::fleet::ops
