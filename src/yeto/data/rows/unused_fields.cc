// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/unused_fields.h"

#include <algorithm>
#include <string>
#include <vector>

namespace yeto::data {
namespace {

// A name that ends with one of these words describes the row: `prompt_id`, `answer_model`.
constexpr Names kMetadataWords =
    "id uid uuid guid idx index no number hash source src origin dataset subset "
    "split file filename url link license author annotator creator model generator category "
    "categories topic topics subject domain tag tags type kind task language lang locale "
    "difficulty level quality score rating count length len size usage date time timestamp at "
    "created updated version meta metadata info title note notes comment comments signature "
    "annotations";
// A name with one of these words, or its plural, holds content or controls the loss.
constexpr Names kContentWords =
    "loss mask masked weight train training trainable label skip ignore exclude excluded enabled "
    "disabled reward correct chosen rejected preferred kto system persona instruction prompt "
    "question query problem input context passage document history message conversation dialog "
    "dialogue chat role content text choice option hint output response answer completion "
    "solution target reply reasoning thinking thought rationale explanation cot tool function "
    "template kwarg prefix suffix image img audio video position seq segment";
// Fields that are long enough for a name one edit away to be a typing error.
constexpr Names kSpelledFields =
    "messages conversations system instruction question input context output response answer "
    "history prompt completion tools functions content reasoning reasoning_content thinking "
    "tool_calls tool_call_id train weight labels input_ids completion_mask assistant_masks "
    "loss_mask loss_weights chat_template_kwargs arguments";
// Text with this many words, or with as many characters outside ASCII as a short Chinese sentence,
// is taken for content.
constexpr std::ptrdiff_t kProseWords = 5;
constexpr std::ptrdiff_t kProseWideBytes = 30;

// "sampleWeight2" gives "sample", "weight" and "2".
std::vector<std::string> words_of_name(std::string_view name) {
  const auto is_digit = [](char c) { return c >= '0' && c <= '9'; };
  std::vector<std::string> out;
  char before = ' ';
  bool in_word = false;
  for (const char c : name) {
    const bool upper = c >= 'A' && c <= 'Z';
    const bool part = upper || (c >= 'a' && c <= 'z') || is_digit(c);
    if (part) {
      if (!in_word || (upper && before >= 'a') || is_digit(c) != is_digit(before)) {
        out.emplace_back();
      }
      out.back() += upper ? static_cast<char>(c - 'A' + 'a') : c;
    }
    in_word = part;
    before = c;
  }
  return out;
}

bool is_content_word(std::string_view word) {
  return has_name(kContentWords, word) ||
         (word.ends_with('s') && has_name(kContentWords, word.substr(0, word.size() - 1)));
}

// One character is missing, added or wrong, or two neighbours are swapped.
bool one_edit_apart(std::string_view a, std::string_view b) {
  const auto same = static_cast<std::size_t>(std::ranges::mismatch(a, b).in1 - a.begin());
  a.remove_prefix(same);
  b.remove_prefix(same);
  while (!a.empty() && !b.empty() && a.back() == b.back()) {
    a.remove_suffix(1);
    b.remove_suffix(1);
  }
  return std::max(a.size(), b.size()) == 1 ||
         (a.size() == 2 && b.size() == 2 && a[0] == b[1] && a[1] == b[0]);
}

// The recursion is bounded by kJsonDepthMax.
bool holds_prose(JsonValue value) {
  for (JsonValue item = value.first(); item; item = item.next()) {
    if (holds_prose(item)) {
      return true;
    }
  }
  const std::string_view text = value.text();
  const auto is_wide = [](char c) { return static_cast<unsigned char>(c) >= 0x80; };
  return std::ranges::count(text, ' ') + 1 >= kProseWords ||
         std::ranges::count_if(text, is_wide) >= kProseWideBytes;
}

// A choice (`A`), text under an empty heading (`column 3`), or a sentence named like metadata.
bool is_disguised_content(const std::vector<std::string>& words, JsonValue value) {
  const std::string_view text = value.text();
  if (words.empty() || text.empty()) {
    return false;
  }
  if (words.size() == 2 && words.front() == "column") {
    return text.find_first_not_of("0123456789") != std::string_view::npos;
  }
  const bool is_sentence = holds_prose(value) && has_name(". ? !", text.substr(text.size() - 1));
  return (words.size() == 1 && has_name("a b c d e", words.front())) ||
         (is_sentence && has_name("note notes comment comments source src", words.back()));
}

}  // namespace

bool is_empty_value(JsonValue value) {
  if (value.is(JsonKind::kString)) {
    return is_blank(value.text()) || value.text() == "[]" || value.text() == "{}";
  }
  return value.absent() ||
         ((value.is(JsonKind::kArray) || value.is(JsonKind::kObject)) && value.size() == 0);
}

bool could_affect_training(std::string_view name, JsonValue value, Level level) {
  if (is_empty_value(value)) {
    return false;
  }
  const std::vector<std::string> words = words_of_name(name);
  const std::string folded = folded_name(name);
  if (level == Level::kRow && is_disguised_content(words, value)) {
    return true;
  }
  // `prompt_tokens` and `num_messages` count something.
  const bool is_count = value.is(JsonKind::kNumber) && words.size() > 1 &&
                        (words.back() == "tokens" || has_name("n num", words.front()));
  if (is_count || has_name("sha256 md5 cachecontrol finishreason", folded) ||
      (!words.empty() && has_name(kMetadataWords, words.back()) &&
       !has_name("image img audio video loss mask", words.front()))) {
    return false;
  }
  // Transformers passes whole messages to a chat template, which may read any of their fields.
  return level != Level::kRow || std::ranges::any_of(words, is_content_word) ||
         !similar_field(name).empty() || holds_prose(value);
}

std::string_view similar_field(std::string_view name) {
  const std::string folded = folded_name(name);
  std::string_view found;
  for (Names names = kSpelledFields; !names.empty();) {
    const std::string_view known = next_name(names);
    const std::string other = folded_name(known);
    if (folded == other) {
      return {};
    }
    found = found.empty() && one_edit_apart(folded, other) ? known : found;
  }
  return found;
}

}  // namespace yeto::data
