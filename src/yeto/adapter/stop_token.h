// SPDX-License-Identifier: Apache-2.0
// Makes a merged model stop where its adapter was trained to stop. Thread-safe.
#pragma once

#include <filesystem>
#include <string>

#include "yeto/base/result.h"

namespace yeto::adapter {

inline constexpr const char* kGenerationConfigName = "generation_config.json";

struct Generation {
  std::string config;  // The text of generation_config.json; empty if the base's stays.
  std::string note;    // What the user should know; may be empty.
};

// The adapter's own generation config if it has one. Otherwise the base's, with the end token of
// the adapter's tokenizer added if that is another one. kModel for a file that is not JSON.
Result<Generation> choose_generation(const std::filesystem::path& adapter,
                                     const std::filesystem::path& base);

}  // namespace yeto::adapter
