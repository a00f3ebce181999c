// SPDX-License-Identifier: Apache-2.0
// What a model card says about the training of its weights. It names no local file and quotes no
// text of the user's. Thread-safe.
#pragma once

#include <string>

#include "yeto/artifact/manifest.h"

namespace yeto::artifact {

// The Hub's metadata, which begin with `library_keys` (lines of YAML), and the heading.
std::string card_title(const Manifest& manifest, const std::string& library_keys, bool is_adapter);
// A paragraph each if the weights are worse than the start, lack steps, or are the best version.
std::string training_notes(const Manifest& manifest);
// A section of Markdown with method, data, settings and scores. Empty without a recipe.
std::string training_section(const Manifest& manifest);

}  // namespace yeto::artifact
