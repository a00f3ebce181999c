// SPDX-License-Identifier: Apache-2.0
// Quoting for a shell. Pure functions.
#pragma once

#include <algorithm>
#include <cctype>
#include <string>
#include <string_view>

namespace yeto {

// One word for sh, always in quotes.
inline std::string shell_word(std::string_view text) {
  std::string out = "'";
  for (const char letter : text) {
    out += letter == '\'' ? std::string("'\"'\"'") : std::string(1, letter);
  }
  return out + "'";
}

// For commands that users read: in quotes only if it needs them.
inline std::string shell_quote(std::string_view text) {
  const auto is_safe = [](char letter) {
    return std::isalnum(static_cast<unsigned char>(letter)) != 0 ||
           std::string_view("@%+=:,./_-").find(letter) != std::string_view::npos;
  };
  return !text.empty() && std::ranges::all_of(text, is_safe) ? std::string(text) : shell_word(text);
}

}  // namespace yeto
