// SPDX-License-Identifier: Apache-2.0
// What a job gets instead where a GPU lacks a number format or a kernel. The refusals are rows of
// config/capabilities.def.
#pragma once

#include <string>
#include <vector>

#include "yeto/fleet/shape/shape.h"

namespace yeto::fleet {

std::string float32_note(const Card& gpu);

// Adds to a refusal for memory that an old GPU could compute in fp16, if the rules allow that.
FlagError with_fp16_hint(FlagError error, const Job& job, const Island& island);

// What the user should know about this model on the plan's GPUs, each note once.
std::vector<std::string> gpu_support_notes(const ShapeAnswer& answer);

}  // namespace yeto::fleet
