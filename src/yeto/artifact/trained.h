// SPDX-License-Identifier: Apache-2.0
// The manifest of what a learner has trained. Thread-safe.
#pragma once

#include <filesystem>

#include "yeto/artifact/manifest.h"

namespace yeto::artifact {

// Fills in what follows from `manifest.recipe`: the kind, the number of islands and the LoRA
// settings. The caller has set targets, tensors and values of `manifest.adapter`. The run's name
// and the lineage are read from `run_dir`, which is empty for a learner that was started by hand.
Manifest complete_trained(Manifest manifest, const std::filesystem::path& run_dir);

// The fields of a recipe as one JSON object.
std::string recipe_json(const std::map<std::string, JsonText>& recipe);

// Whether the NF4 base that an adapter was trained on included the experts.
bool had_quantized_experts(const Manifest& manifest);

// Its --template-arg values, as NAME=VALUE.
std::vector<std::string> template_args_of(const Manifest& manifest);

}  // namespace yeto::artifact
