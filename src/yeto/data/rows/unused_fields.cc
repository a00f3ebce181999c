// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/unused_fields.h"

#include <algorithm>
#include <cstring>
#include <string>
#include <utility>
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
    "annotations fingerprint";
// The last words of the kinds of NameKind.
constexpr Names kClassWords = "label class intent sentiment emotion polarity stance target";
constexpr Names kTopicWords = "category categories topic tag genre";
constexpr Names kNoteWords = "task info note comment signature";
constexpr Names kIdentityWords =
    "id uid uuid guid idx index no number hash split file filename path url link license count "
    "length len size token date time timestamp at year created updated added version dump title "
    "name keyword meta metadata";
// The next lists match any word of a name, also in the plural.
// What a question is about, which a model cannot answer without.
constexpr Names kTaskWords =
    "passage context document article paragraph story choice option history";
// What a chat template may get beside the messages.
constexpr Names kTemplateWords = "tool function template kwarg image img audio video";
constexpr Names kQuestionWords =
    "system persona instruction prompt question query problem input message conversation dialog "
    "dialogue chat role content text hint prefix suffix schema table";
constexpr Names kReasoningWords = "reasoning thinking thought cot";
// Beside an answer, these name another answer or say something about it.
constexpr Names kAnswerWords =
    "output response answer completion solution target reply generation chosen rejected label "
    "rationale explanation critique feedback evaluation judge judgement judgment reference truth "
    "distractor test verifier";
// These say what a row was made from, unless the name also has a word for a task.
constexpr Names kOriginWords = "original orig raw seed labelling labeling";
// A name that consists of these words, with at least one of the first two lists, is a switch.
constexpr Names kSwitchOnWords = "loss weight train training trainable label correct enabled keep";
constexpr Names kSwitchOffWords = "mask masked skip ignore exclude excluded disabled rejected";
constexpr Names kSwitchFillers = "is do should use for on in sample example row step scale my";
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
constexpr std::size_t kComparedTextsMax = 100;  // Keeps the time linear in the size of a row.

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

using Words = std::vector<std::string>;

bool is_listed(Names names, std::string_view word) {
  return has_name(names, word) ||
         (word.ends_with('s') && has_name(names, word.substr(0, word.size() - 1)));
}

bool has_word(const Words& words, Names names) {
  return std::ranges::any_of(words, [&](const auto& word) { return is_listed(names, word); });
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

// The strings and numbers at any depth, and a few more than kComparedTextsMax at most.
void collect_texts(JsonValue value, std::vector<JsonValue>& out) {
  const bool is_object = value.is(JsonKind::kObject);
  for (JsonValue item = value.first(); item && out.size() <= kComparedTextsMax;
       item = item.next()) {
    item = is_object ? item.next() : item;
    collect_texts(item, out);
  }
  if (value.is(JsonKind::kString) || value.is(JsonKind::kNumber)) {
    out.push_back(value);
  }
}

// A choice (`A`).
bool is_choice(const Words& words) { return words.size() == 1 && has_name("a b c d e", words[0]); }

// `"source_context": "direct_user"` names a kind of context, and is none.
bool is_kind_of_task(const Words& words, JsonValue value) {
  const auto is_in_word = [](char c) { return c == '_' || (c >= 'a' && c <= 'z'); };
  return words.size() > 1 && !has_word(words, "choice option") && value.is(JsonKind::kString) &&
         std::ranges::all_of(value.text(), is_in_word);
}

// Text under an empty heading (`column 3`), or a sentence named like metadata.
bool is_disguised_content(const Words& words, JsonValue value) {
  const std::string_view text = value.text();
  if (words.empty() || text.empty()) {
    return false;
  }
  if (words.size() == 2 && words.front() == "column") {
    return text.find_first_not_of("0123456789") != std::string_view::npos;
  }
  const bool is_sentence = holds_prose(value) && has_name(". ? !", text.substr(text.size() - 1));
  return is_sentence && has_name("note notes comment comments source src", words.back());
}

bool is_metadata(std::string_view name, const Words& words, JsonValue value) {
  if (has_name("paralleltoolcalls toolchoice", name) ||
      (name == "functioncall" && has_name("auto none", value.text()))) {
    return true;  // These are settings of a request.
  }
  // `prompt_tokens` and `image_ratings_min` count something.
  if (value.is(JsonKind::kNumber) || has_name("sha256 md5 cachecontrol finishreason", name)) {
    return !has_word(words, "choice option");
  }
  return !words.empty() && has_name(kMetadataWords, words.back()) &&
         !(has_name("image img audio video", words.front()) && value.is(JsonKind::kString));
}

// A switch that agrees with training a row changes nothing. A message's `train` is left over only
// if it cannot be obeyed.
bool switch_has_effect(const Words& words, JsonValue value, Level level) {
  const bool trains = !has_word(words, kSwitchOffWords);
  if (has_word(words, "label correct") && !value.is(JsonKind::kArray)) {
    return boolean_of(value) == false;  // Other values are classes or answers.
  }
  return boolean_of(value) != trains || (level != Level::kRow && has_word(words, "train training"));
}

// For a column beside a question and its answers, or beside plain text.
bool could_be_content(const Words& words, JsonValue value, RowShape shape) {
  // Whole conversations beside them are the same example in another format.
  if ((has_word(words, kOriginWords) && !has_word(words, "text content")) ||
      (words.size() == 1 && has_name("messages conversations", words.front()))) {
    return false;
  }
  if (has_word(words, kAnswerWords) && !has_word(words, "text")) {
    return shape == RowShape::kText || has_word(words, kReasoningWords);
  }
  return has_word(words, kQuestionWords) || holds_prose(value);
}

}  // namespace

NameKind kind_of_name(std::string_view name) {
  const Words words = words_of_name(name);
  const std::string last = words.empty() ? "" : words.back();
  const bool has_suffix = words.size() > 1 && has_name("text name str id idx index", last);
  const std::string& stem = has_suffix ? words[words.size() - 2] : last;
  const bool is_wanted = words.size() == 2 && has_name("target tgt to output", words.front());
  const std::pair<bool, NameKind> kinds[] = {
      {is_listed(kClassWords, stem), NameKind::kClass},
      {is_listed(kTopicWords, stem) && !has_name("id idx index", last), NameKind::kTopic},
      {is_wanted && has_name("language lang locale", last), NameKind::kRequest},
      {is_listed(kIdentityWords, last), NameKind::kOrigin},
      {has_word(words, kAnswerWords) || has_word(words, kOriginWords), NameKind::kAnswer},
      {is_listed(kNoteWords, last), NameKind::kNote},
      {has_name(kMetadataWords, last), NameKind::kDescription},
      {true, NameKind::kUnknown}};
  return std::ranges::find_if(kinds, [](const auto& one) { return one.first; })->second;
}

bool is_empty_value(JsonValue value) {
  if (value.is(JsonKind::kString)) {
    return is_blank(value.text()) || value.text() == "[]" || value.text() == "{}";
  }
  return value.absent() ||
         ((value.is(JsonKind::kArray) || value.is(JsonKind::kObject)) && value.size() == 0);
}

bool is_loss_switch(std::string_view name) {
  const Words words = words_of_name(name);
  const auto belongs = [](const std::string& word) {
    return is_listed(kSwitchOnWords, word) || is_listed(kSwitchOffWords, word) ||
           has_name(kSwitchFillers, word);
  };
  return has_word(words, "loss mask") ||
         ((has_word(words, kSwitchOnWords) || has_word(words, kSwitchOffWords)) &&
          std::ranges::all_of(words, belongs));
}

bool could_affect_training(std::string_view name, JsonValue value, Level level, RowShape shape) {
  if (is_empty_value(value)) {
    return false;
  }
  const Words words = words_of_name(name);
  const bool is_column = level == Level::kRow;
  const bool is_built = is_column && (shape == RowShape::kColumns || shape == RowShape::kText);
  const bool is_task = (has_word(words, kTaskWords) && !is_kind_of_task(words, value)) ||
                       (is_column && is_choice(words));
  const bool describes = !is_choice(words) && is_metadata(folded_name(name), words, value);
  if (shape == RowShape::kPrompt) {
    return !describes && (is_task || (name == "input" && value.is(JsonKind::kString)));
  }
  if (is_column && shape == RowShape::kText && has_name("label labels", name)) {
    return true;
  }
  // A `rejected` that holds an answer is no switch.
  const bool is_answer = name == "rejected" && !boolean_of(value).has_value();
  if (is_loss_switch(name) && !is_answer) {
    return switch_has_effect(words, value, level);
  }
  const bool is_typo = !similar_field(name).empty() && !has_word(words, kAnswerWords);
  if (is_typo || name == "seq_lengths" || (is_built && is_disguised_content(words, value))) {
    return true;
  }
  if (describes) {
    return false;
  }
  if (is_task || has_word(words, kTemplateWords)) {
    return true;
  }
  if (is_column) {
    return is_built && could_be_content(words, value, shape);
  }
  // Transformers passes whole messages to a chat template, which may read any of their fields.
  return has_word(words, kQuestionWords) || has_word(words, kReasoningWords) ||
         (value.is(JsonKind::kString) && holds_prose(value));
}

bool is_repeated_in(JsonValue value, std::string_view used) {
  std::vector<JsonValue> texts;
  collect_texts(value, texts);
  return !texts.empty() && texts.size() <= kComparedTextsMax &&
         std::ranges::all_of(texts, [&](JsonValue one) {
           const std::string_view text = one.text();
           return ::memmem(used.data(), used.size(), text.data(), text.size()) != nullptr;
         });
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
