// SPDX-License-Identifier: Apache-2.0
// Which trainer an island gets, by the rules of capabilities.def. Pure functions.
#pragma once

#include <optional>
#include <string>

#include "yeto/config/rules.h"

namespace yeto::config {

struct TrainerChoice {
  std::string framework;    // native, miles or verl; empty in SFT.
  std::string backend;      // As --island-backend; for Miles and verl, fsdp or megatron.
  std::string reason = {};  // Why `auto` did not take Miles on GPUs.
  std::optional<FlagError> refusal = {};
};

// For one island, whose own backend and layout are in `flags`.
TrainerChoice choose_trainer(const FlagValues& flags, const Facts& facts);

// The refusal of choose_trainer, with a hint that names changes of the flags which the rules
// accept.
std::optional<FlagError> explain_refusal(const FlagValues& flags, const Facts& facts);

}  // namespace yeto::config
