// SPDX-License-Identifier: Apache-2.0
// The files of a result besides its weights. They are the base's, byte for byte, except for the
// keys that training changed. Thread-safe.
#pragma once

#include <filesystem>
#include <string>
#include <vector>

#include "yeto/adapter/model_config.h"
#include "yeto/base/result.h"

namespace yeto::adapter {

// Writes the tokenizer, template, processor and generation files of `base` into `folder`, edited
// where those of `result` mean something else. Any version of Transformers may have saved `result`,
// and a file or key that it lacks is unchanged. `template_args` (NAME=VALUE) become the templates'
// defaults. kModel for malformed files, kIo.
Status write_text_files(const std::filesystem::path& result, const std::filesystem::path& base,
                        const std::filesystem::path& folder,
                        const std::vector<std::string>& template_args);

// As above, with the template arguments of the result's manifest, and also config.json, code and
// licences. `result` is an adapter or a whole model, which is its own `base` if that is unknown.
Status write_model_files(const std::filesystem::path& result, const std::filesystem::path& base,
                         const std::filesystem::path& folder, const ConfigChanges& changes);

}  // namespace yeto::adapter
