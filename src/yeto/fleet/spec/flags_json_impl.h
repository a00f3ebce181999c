// SPDX-License-Identifier: Apache-2.0
// The flags of a record as JSON. For .cc files only, like base/json_impl.h.
#pragma once

#include "yeto/base/json_impl.h"
#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

Json flags_json(const FlagValues& flags);
FlagValues flags_from(const Json& json);  // Throws for a damaged entry.

}  // namespace yeto::fleet
