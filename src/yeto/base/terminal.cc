// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/terminal.h"

#include <cstdint>
#include <cstdio>

#include "yeto/base/format.h"
#include "yeto/base/utf8.h"

namespace yeto {
namespace {

constexpr std::uint32_t kControlPictures = 0x2400;

// `character` is one valid UTF-8 sequence.
std::uint32_t code_point_of(std::string_view character) {
  std::uint32_t point = static_cast<std::uint8_t>(character.front());
  if (character.size() > 1) {
    point &= 0x7FU >> character.size();
  }
  for (const char byte : character.substr(1)) {
    point = point << 6U | (static_cast<std::uint8_t>(byte) & 0x3FU);
  }
  return point;
}

void print_shown(std::string_view text, std::FILE* stream) {
  const std::string shown = show_controls(text);
  std::fwrite(shown.data(), 1, shown.size(), stream);
}

}  // namespace

std::string show_controls(std::string_view text) {
  std::string out;
  out.reserve(text.size());
  while (!text.empty()) {
    const std::size_t bytes = utf8_length(text);
    if (bytes == 0) {
      out += strf("\\x{:02x}", static_cast<std::uint8_t>(text.front()));
      text.remove_prefix(1);
      continue;
    }
    const std::string_view character = text.substr(0, bytes);
    const std::uint32_t point = code_point_of(character);
    if (point < ' ' && point != '\n' && point != '\t') {
      append_utf8(kControlPictures + point, out);
    } else if ((point >= 0x7F && point <= 0x9F) || point == 0x202D || point == 0x202E) {
      out += strf("\\u{:04x}", point);
    } else {
      out += character;
    }
    text.remove_prefix(bytes);
  }
  return out;
}

void print_out(std::string_view text) { print_shown(text, stdout); }

void print_err(std::string_view text) { print_shown(text, stderr); }

}  // namespace yeto
