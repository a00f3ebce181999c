// SPDX-License-Identifier: Apache-2.0
// The files of a model besides its weights. Thread-safe.
#pragma once

#include <filesystem>

#include "yeto/adapter/model_config.h"
#include "yeto/base/result.h"

namespace yeto::adapter {

// Writes the base's configuration, tokenizer and processor files into `folder`, with what training
// changed. `result` is an adapter or a whole model. If the base of a whole model is unknown, `base`
// is `result`.
Status write_model_files(const std::filesystem::path& result, const std::filesystem::path& base,
                         const std::filesystem::path& folder, const ConfigChanges& changes);

}  // namespace yeto::adapter
