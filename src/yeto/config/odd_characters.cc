// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/odd_characters.h"

#include <algorithm>
#include <span>
#include <vector>

#include "yeto/base/format.h"
#include "yeto/base/words.h"

namespace yeto::config {
namespace {

struct OddCharacter {
  std::string_view bytes;
  std::string_view advice;
};

constexpr OddCharacter kInvisible[] = {
    {"\u00a0", "a no-break space (U+00A0); replace it with a space"},
    {"\u202f", "a narrow no-break space (U+202F); replace it with a space"},
    {"\u2009", "a thin space (U+2009); replace it with a space"},
    {"\u2003", "an em space (U+2003); replace it with a space"},
    {"\u3000", "an ideographic space (U+3000); replace it with a space"},
    {"\u200b", "a zero-width space (U+200B); remove it"},
    {"\ufeff", "a byte-order mark (U+FEFF); remove it"},
    {"\u00ad", "a soft hyphen (U+00AD); remove it"},
};

constexpr OddCharacter kLookalikes[] = {
    {"\uff1a", "a full-width colon (U+FF1A); replace it with :"},
    {"\u2011", "a no-break hyphen (U+2011); replace it with -"},
    {"\u2013", "an en dash (U+2013); replace it with -"},
    {"\u2212", "a minus sign (U+2212); replace it with -"},
    {"\u201c", "a curly quote (U+201C); use straight quotes"},
    {"\u2018", "a curly quote (U+2018); use straight quotes"},
};

std::string_view advice_on(std::string_view line, std::span<const OddCharacter> characters) {
  for (const OddCharacter& odd : characters) {
    if (line.find(odd.bytes) != std::string_view::npos) {
      return odd.advice;
    }
  }
  return "";
}

std::string_view odd_character_in(std::string_view line) {
  const std::size_t begin = line.find_first_not_of(" \t");
  if (begin == std::string_view::npos) {
    return "";
  }
  if (line.find('\t') < begin) {
    return "a tab in its indentation; indent with spaces";
  }
  const std::string_view text = line.substr(begin);
  if (text.starts_with("```")) {
    return "a Markdown code fence (```); remove it";
  }
  if (text.starts_with("//") || text.starts_with("/*")) {
    return "a comment in JavaScript's style; begin comments with #";
  }
  const std::string_view advice = advice_on(line, kInvisible);
  return advice.empty() ? advice_on(line, kLookalikes) : advice;
}

std::vector<std::string> lines_without_comments(std::string_view yaml) {
  if (constexpr std::string_view kMark = "\ufeff"; yaml.starts_with(kMark)) {
    yaml.remove_prefix(kMark.size());
  }
  std::vector<std::string> lines = split(yaml, '\n');
  for (std::string& line : lines) {
    line.resize(std::min(line.size(), line.find('#')));
  }
  return lines;
}

}  // namespace

std::string odd_character_near(std::string_view yaml, int line) {
  const std::vector<std::string> lines = lines_without_comments(yaml);
  for (const int at : {line, line - 1, line + 1}) {
    if (at < 0 || at >= std::ssize(lines)) {
      continue;
    }
    const std::string_view advice = odd_character_in(lines[static_cast<std::size_t>(at)]);
    if (!advice.empty()) {
      return strf("line {} has {}", at + 1, advice);
    }
  }
  return "";
}

std::string first_invisible_character(std::string_view yaml) {
  const std::vector<std::string> lines = lines_without_comments(yaml);
  for (std::size_t i = 0; i < lines.size(); ++i) {
    if (const std::string_view advice = advice_on(lines[i], kInvisible); !advice.empty()) {
      return strf("line {} has {}", i + 1, advice);
    }
  }
  return "";
}

}  // namespace yeto::config
