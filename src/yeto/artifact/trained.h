// SPDX-License-Identifier: Apache-2.0
// The manifest of what a learner has trained. Thread-safe.
#pragma once

#include <filesystem>

#include "yeto/artifact/manifest.h"
#include "yeto/base/recipe_version.h"

namespace yeto::artifact {

// Fills in what follows from `manifest.recipe`: the kind, the number of islands and the LoRA
// settings. The caller has set targets, tensors and values of `manifest.adapter`. The run's name
// and the lineage are read from `run_dir`, which is empty for a learner that was started by hand.
Manifest complete_trained(Manifest manifest, const std::filesystem::path& run_dir);

// The --recipe-version that the result was trained with.
RecipeVersion recipe_version_of(const Manifest& manifest);

// Its --template-arg values, as NAME=VALUE.
std::vector<std::string> template_args_of(const Manifest& manifest);

}  // namespace yeto::artifact
