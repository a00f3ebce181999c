// SPDX-License-Identifier: Apache-2.0
// The limit on nesting in JSON. Copying, comparing and printing a tree recurse, so a text without
// that limit could overflow the stack. Thread-safe.
#pragma once

#include <cstddef>
#include <filesystem>
#include <string>
#include <string_view>

#include "yeto/base/result.h"

namespace yeto {

inline constexpr int kJsonDepthMax = 200;

// Whether more than kJsonDepthMax lists and objects are open at once. The text need not be valid.
bool nested_too_deeply(std::string_view json);

// As read_text_file, but kConfig if the text is nested too deeply.
Result<std::string> read_json_text(const std::filesystem::path& path,
                                   std::size_t max_bytes = std::size_t{1} << 30);

}  // namespace yeto
