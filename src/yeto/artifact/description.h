// SPDX-License-Identifier: Apache-2.0
// What makes an artifact of a checkpoint's values: all its files but the weights, and what is known
// for its manifest. A learner writes it, the syncer keeps it in its checkpoint, `yeto export` reads
// it. The file: docs/formats/checkpoint.md.
#pragma once

#include <filesystem>
#include <string_view>

#include "yeto/artifact/manifest.h"
#include "yeto/base/bytes.h"
#include "yeto/base/result.h"

namespace yeto::artifact {

inline constexpr std::string_view kDescriptionSchema = "yeto.description/1";
// Files of a description that say how a whole model is stored, and are no part of the artifact.
inline constexpr std::string_view kStoredLayout = "yeto_export_layout.json";
inline constexpr std::string_view kFrozenTensors = "yeto_export_frozen.bin";

// Whether an export with the description in this file takes tensors from the base model.
bool export_needs_base(const std::filesystem::path& description);

// Puts the files into an existing folder and gives the manifest. kDamaged for bytes that are no
// description; kNotInBuild for a higher major of its schema; kIo.
Result<Manifest> unpack_description(ByteView bytes, std::string_view where,
                                    const std::filesystem::path& folder);

}  // namespace yeto::artifact
