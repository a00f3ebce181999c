// SPDX-License-Identifier: Apache-2.0
// The value of --lora-expert-r that continues a PEFT adapter. Pure function.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>

#include "yeto/base/result.h"

namespace yeto::lineage {

// From adapter_config.json; 0 if experts have no adapter. kModel for ranks, alphas and targets that
// no flags stand for.
Result<std::uint64_t> expert_rank_of(std::string_view config_json);

// If the adapter has the ranks of `--lora-expert-r peft`, and no number stands for them: the names
// that select its experts and routers in --lora-targets. Otherwise empty.
std::string peft_expert_targets(std::string_view config_json);

}  // namespace yeto::lineage
