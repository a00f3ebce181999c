// SPDX-License-Identifier: Apache-2.0
// What the words of --lora-expert-r that stand for another trainer's choice select. This is for
// plans and rules; the learner selects the tensors from the model itself. Pure function.
#pragma once

#include "yeto/config/rules.h"

namespace yeto::config {

struct PeftExperts {
  bool experts = false;  // With --lora-r, and twice that for the fused gate and up projection.
  bool routers = false;
};

// Nothing for an unknown model. A pattern in --lora-targets is assumed to select both.
PeftExperts peft_experts(const FlagValues& flags, const Facts& model);

// Whether --lora-expert-r has such a word.
bool leaves_experts_to_peft(const FlagValues& flags);

}  // namespace yeto::config
