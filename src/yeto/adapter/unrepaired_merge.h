// SPDX-License-Identifier: Apache-2.0
// A merge repairs the text files of a model, which changes its digest. An adapter that was trained
// on the same merge without repairs knows it only by that other digest. Thread-safe.
#pragma once

#include <filesystem>

#include "yeto/artifact/manifest.h"

namespace yeto::adapter {

// As artifact::base_text_files(merged), if the files of `adapter` and `base` were not repaired.
Result<artifact::Files> unrepaired_text_files(const std::filesystem::path& adapter,
                                              const std::filesystem::path& base,
                                              const std::filesystem::path& merged);

}  // namespace yeto::adapter
