// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/non_finite_json.h"

#include <algorithm>

namespace yeto {
namespace {

constexpr std::string_view kNonFinite[] = {"NaN", "Infinity", "-Infinity"};

std::string marked_string(std::string_view word) {
  return "\"yeto:float:" + std::string(word) + '"';
}

}  // namespace

std::string quote_non_finite(std::string_view text) {
  std::string out;
  bool in_string = false;
  while (!text.empty()) {
    const auto is_next = [&](std::string_view word) {
      return !in_string && text.starts_with(word);
    };
    if (const auto* word = std::ranges::find_if(kNonFinite, is_next);
        word != std::end(kNonFinite)) {
      out += marked_string(*word);
      text.remove_prefix(word->size());
      continue;
    }
    if (text[0] == '"') {
      in_string = !in_string;
    }
    const std::string_view letter = text.substr(0, text[0] == '\\' ? 2 : 1);
    out += letter;
    text.remove_prefix(letter.size());
  }
  return out;
}

std::string unquote_non_finite(std::string text) {
  for (const std::string_view word : kNonFinite) {
    const std::string marked = marked_string(word);
    for (std::size_t at = text.find(marked); at != std::string::npos; at = text.find(marked, at)) {
      text.replace(at, marked.size(), word);
    }
  }
  return text;
}

}  // namespace yeto
