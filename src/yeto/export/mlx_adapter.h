// SPDX-License-Identifier: Apache-2.0
// An adapter in the layout that mlx-lm loads with --adapter-path. Thread-safe.
#pragma once

#include <filesystem>
#include <string>
#include <string_view>

#include "yeto/artifact/manifest.h"
#include "yeto/artifact/signature.h"
#include "yeto/base/result.h"

namespace yeto::exporting {

inline constexpr std::string_view kMlxLora = "mlx-lora";  // A manifest's kind.

// Makes the artifact `out` from the artifact `peft`, which must be a language model's adapter. It
// is signed unless `key` is null. Errors of Draft and adapter::open_adapter, and kConflict for what
// mlx-lm has no layout for. Experts and trained token rows need the base model, which is `base` or
// else the recorded one.
Result<artifact::Manifest> write_mlx_adapter(const std::filesystem::path& peft,
                                             const std::filesystem::path& out,
                                             const std::string& base,
                                             const artifact::SigningKey* key);

}  // namespace yeto::exporting
