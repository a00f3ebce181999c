// SPDX-License-Identifier: Apache-2.0
// What a model card says about the training of its weights. It names no local file and quotes no
// text of the user's. Thread-safe.
#pragma once

#include <string>

#include "yeto/artifact/manifest.h"

namespace yeto::artifact {

// Lines of YAML with the Hub's keys `datasets` and `tags`.
std::string training_metadata(const Manifest& manifest);
// A section of Markdown with method, data, settings and score. Empty without a recipe.
std::string training_section(const Manifest& manifest);

}  // namespace yeto::artifact
