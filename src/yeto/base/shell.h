// SPDX-License-Identifier: Apache-2.0
// Words of commands that users copy into a shell. Pure functions.
#pragma once

#include <algorithm>
#include <cctype>
#include <string>
#include <string_view>

namespace yeto {

// One word for sh, in quotes only if it needs them.
inline std::string shell_quote(std::string_view text) {
  const auto is_safe = [](char letter) {
    return std::isalnum(static_cast<unsigned char>(letter)) != 0 ||
           std::string_view("@%+=:,./_-").find(letter) != std::string_view::npos;
  };
  if (!text.empty() && std::ranges::all_of(text, is_safe)) {
    return std::string(text);
  }
  std::string out = "'";
  for (const char letter : text) {
    out += letter == '\'' ? std::string("'\"'\"'") : std::string(1, letter);
  }
  return out + "'";
}

}  // namespace yeto
