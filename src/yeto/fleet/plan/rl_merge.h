// SPDX-License-Identifier: Apache-2.0
// Whether an RL run merges every version of its adapter into the model, and how long that takes.
// Pure functions.
#pragma once

#include <string_view>

#include "yeto/fleet/plan/islands.h"

namespace yeto::fleet {

// Whether this engine on GPUs applies the run's adapter itself, as `Server.serves_adapters` in
// python/yeto/engines decides. Only the island knows whether a parent adapter prevents that.
bool serves_adapter(std::string_view engine, const FlagValues& flags, const config::Facts& model);

// The seconds that `yeto merge` computes on this island's first machine, without reading and
// writing the model.
double merge_seconds(const Job& job, const Island& island);

}  // namespace yeto::fleet
