// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/column_values.h"

#include <algorithm>
#include <tuple>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/words.h"

namespace yeto::data {
namespace {

constexpr std::size_t kValuesKept = 1000;
constexpr std::size_t kValueBytesKept = 100;
constexpr std::size_t kSortedRowsMax = 100'000;
constexpr std::size_t kSortedBytesMax = std::size_t{32} << 20;
// Words in a value, on average.
constexpr std::size_t kPhrase = 3, kSentence = 5, kClassWordsMax = 8, kParagraph = 20;
constexpr std::size_t kDocument = 300;

constexpr Names kUsualClasses =
    "0 1 -1 true false yes no positive negative neutral pos neg spam ham";
// The first of two texts that are classified together.
constexpr Names kFirstTexts = "title premise claim sentence1 question1 text1 texta";

// Two Chinese characters count as a word.
std::size_t count_words(std::string_view text) {
  const auto is_wide = [](char c) { return static_cast<unsigned char>(c) >= 0xE3; };
  text = trimmed_spaces(text);
  return 1 + static_cast<std::size_t>(std::ranges::count(text, ' ') +
                                      std::ranges::count_if(text, is_wide) / 2);
}

bool is_read_by_a_format(const std::string& folded) {
  return std::ranges::any_of(known_columns({}),
                             [&](const std::string& one) { return folded_name(one) == folded; }) ||
         has_name("reasoningcontent reasoning thinking thought chainofthought cot complexcot",
                  folded) ||
         has_name("tools functions images image", folded);
}

}  // namespace

bool ColumnValues::Column::is_short() const {
  return lists + nested == 0 && !has_words(kClassWordsMax);
}

bool ColumnValues::Column::has_usual_classes() const {
  return has_few_values() && std::ranges::all_of(values, [](const std::string& one) {
           return has_name(kUsualClasses, plain_name(one));
         });
}

void ColumnValues::add(const Fields& row) {
  ++rows_;
  for (const Fields::Member& one : row.members()) {
    const auto known = std::ranges::find(columns_, one.name, &Column::name);
    if (one.ignored || is_empty_value(one.value) ||
        (known == columns_.end() && columns_.size() == kUnusedFieldsMax)) {
      continue;
    }
    Column& column = known != columns_.end()
                         ? *known
                         : columns_.emplace_back(Column{std::string(one.name), one.folded,
                                                        one.mapped, kind_of_name(one.name)});
    const std::string_view text =
        one.value.is(JsonKind::kTrue) ? "true" : trimmed_spaces(one.value.text());
    // A table's cell has lists and objects as text.
    const bool is_list =
        text.starts_with("['") || text.starts_with("[\\\"") ||
        (one.value.is(JsonKind::kArray) && one.value.first().is(JsonKind::kString));
    const bool is_nested = one.value.first() || (text.starts_with('{') && text.ends_with('}'));
    ++column.filled;
    column.lists += is_list ? 1 : 0;
    column.nested += is_nested ? 1 : 0;
    column.numbers += number_of(text) ? 1 : 0;
    column.words += is_nested ? 0 : count_words(text);
    if (column.values.size() < kValuesKept) {
      column.values.emplace(one.value.is(JsonKind::kFalse) ? "false"
                                                           : text.substr(0, kValueBytesKept));
    }
    bytes_ += text.size();
  }
}

bool ColumnValues::wants_more() const {
  const auto is_open = [&](const Column* one) {
    return one->is_short() && one->kind != NameKind::kOrigin &&
           (rows_ < kValuesKept || (one->values.size() == 1 && one->kind != NameKind::kClass));
  };
  return rows_ < kSortedRowsMax && bytes_ < kSortedBytesMax &&
         std::ranges::any_of(common(), is_open);
}

ColumnValues::Chosen ColumnValues::common() const {
  Chosen out;
  for (const Column& one : columns_) {
    if (2 * one.filled > rows_ || one.is_named_class()) {
      out.push_back(&one);
    }
  }
  return out;
}

// The best is last: the column that is named as the text, or else the one with the most words. Of
// two texts that belong together, it is the second.
ColumnValues::Chosen ColumnValues::find_texts(Chosen texts) {
  const auto rank = [](const Column* one) {
    const bool is_named =
        one->field == "text" || (one->is_mapped && has_name("instruction prompt", one->field));
    return std::tuple(is_named, one->is_mapped, has_name(field::kInstruction, one->field),
                      !has_name(kFirstTexts, one->field), one->words);
  };
  std::erase_if(texts, [&](const Column* one) {
    const bool may_be_text = one->kind == NameKind::kUnknown || one->kind == NameKind::kNote;
    return !std::get<0>(rank(one)) && (one->is_mapped || !may_be_text || !one->has_words(2));
  });
  if (!texts.empty()) {
    std::iter_swap(std::ranges::max_element(texts, {}, rank), texts.end() - 1);
  }
  return texts;
}

Result<std::vector<ColumnMapping>> ColumnValues::find_classes(const RefusedRows& source) const {
  const Chosen candidates = find_texts(common());
  const Column* const text = candidates.empty() ? nullptr : candidates.back();
  Chosen others = common();
  const auto mapped = std::ranges::find_if(
      others, [](const Column* one) { return one->is_mapped && one->field == "output"; });
  if (text != nullptr && mapped != others.end()) {
    return mappings(text, *mapped, others);
  }
  Chosen texts = others;  // Beside `text`.
  std::erase_if(texts, [&](const Column* one) {
    return one == text || one->is_mapped || one->lists + one->nested > 0 || one->repeats() ||
           one->kind == NameKind::kOrigin || !one->has_words(2);
  });
  Chosen structures = others;  // Such as calls. A class beside one may only describe it.
  std::erase_if(structures, [](const Column* one) {
    return one->is_mapped || 2 * one->nested <= one->filled || one->lists > 0 ||
           (one->kind != NameKind::kUnknown && one->kind != NameKind::kAnswer) ||
           is_read_by_a_format(one->field);
  });
  // Without a header, the first row's class would be the column's name.
  const auto is_own_value = [](const Column* one) { return one->values.contains(one->name); };
  if (text == nullptr || (text->is_mapped && text->field == "text") ||
      (text->field != "text" && std::ranges::any_of(others, is_own_value))) {
    return std::vector<ColumnMapping>{};
  }
  // A corpus of documents describes them in many ways.
  const bool is_corpus = text->has_words(kDocument) && others.size() > 3;
  std::erase_if(others, [&](const Column* one) {
    const bool fits = one->is_named_class() ? one->repeats() || one->filled < kValuesKept / 4
                                            : one->has_few_values();
    return one == text || one->is_mapped || !one->is_short() || !fits ||
           one->kind == NameKind::kOrigin || (is_corpus && one->kind != NameKind::kClass);
  });
  Chosen sure = others;
  std::erase_if(sure, [&](const Column* one) {
    const auto has_its_names = [&](const Column* other) {
      return one->numbers == one->filled && other->numbers < other->filled &&
             other->is_named_class() && other->values.size() == one->values.size();
    };
    return one->kind != NameKind::kClass || std::ranges::any_of(others, has_its_names);
  });
  if (sure.empty()) {
    Chosen rest = others;
    std::erase_if(rest, [](const Column* one) { return one->kind == NameKind::kClass; });
    if (rest.size() == 1 && (rest[0]->has_usual_classes() ||
                             (rest[0]->kind == NameKind::kTopic && rest[0]->values.size() > 1))) {
      sure = rest;
    }
  }
  if (others.empty()) {
    const bool is_long_label = texts.size() == 1 && texts[0]->kind == NameKind::kClass;
    return is_long_label ? mappings(text, texts[0], common()) : std::vector<ColumnMapping>{};
  }
  if (sure.size() == 1 && 2 * sure[0]->filled > rows_ && structures.empty()) {
    return mappings(text, sure[0], common());
  }
  texts.insert(texts.end(), structures.begin(), structures.end());
  return fail(refusal(text, others, texts, source));
}

Error ColumnValues::refusal(const Column* text, const Chosen& classes, const Chosen& texts,
                            const RefusedRows& source) {
  std::vector<std::string> names, spare;
  std::ranges::transform(classes, std::back_inserter(names), &Column::name);
  std::ranges::transform(texts, std::back_inserter(spare), &Column::name);
  std::vector<Remedy> remedies{{strf("to train the answer or the calls beside `{}`", text->name),
                                mapped_columns("instruction", {text->name})}};
  const auto offer = [&](const std::string& purpose, const std::string& columns) {
    remedies.push_back({purpose, columns});
    if (!spare.empty()) {
      remedies.push_back({purpose, columns + "," + mapped_columns(kIgnoreColumn, spare)});
    }
  };
  for (const std::string& name : names) {
    offer(strf("to train `{}` as the class of `{}`", name, text->name),
          mapped_columns("output", {name}));
  }
  for (const std::string& name : spare) {
    remedies.push_back({strf("to train `{}` as the answer to `{}`", name, text->name),
                        mapped_columns("output", {name})});
  }
  offer("to train the text alone", mapped_columns(kIgnoreColumn, names));
  offer("to train the text alone", mapped_columns("text", {text->name}));
  return {ErrorCode::kData,
          strf("{} may be the class of `{}`, or only a remark", quoted_names(names), text->name),
          source.source.word.text, tried_hint(remedies, source)};
}

std::vector<ColumnMapping> ColumnValues::mappings(const Column* text, const Column* answer,
                                                  const Chosen& others) {
  std::vector<ColumnMapping> out{{"instruction", text->name}};
  if (answer != nullptr) {
    out.push_back({"output", answer->name});
  }
  const bool has_input = std::ranges::any_of(others, [&](const Column* one) {
    return one != text && has_name(field::kInput, one->field);
  });
  for (const Column* one : others) {
    const bool is_free = one != text && one != answer && !one->is_mapped;
    if (is_free && one->kind == NameKind::kClass) {  // A `label` of 0 is no switch here.
      out.push_back({std::string(kIgnoreColumn), one->name});
    } else if (is_free && !has_input && has_name(kFirstTexts, one->field) &&
               std::exchange(out[0].field, "input") != "input") {
      out.push_back({"instruction", one->name});
    }
  }
  return out;
}

Result<std::vector<ColumnMapping>> ColumnValues::find_question() const {
  Chosen all;  // However few rows fill them, since the others must be reported as empty.
  std::ranges::transform(columns_, std::back_inserter(all), [](const Column& one) { return &one; });
  const auto has = [&](Names names) {
    return std::ranges::any_of(all, [&](const Column* one) { return has_name(names, one->field); });
  };
  const bool is_named = has(field::kInstruction) || has(field::kInput);
  if (has(field::kMessages) || has(field::kConversations) || has("instruction prompt") ||
      (is_named && (has(field::kOutput) || has("chosen")))) {
    return std::vector<ColumnMapping>{};
  }
  Chosen texts = find_texts(all);
  if (texts.empty()) {  // They may be single words.
    std::ranges::copy_if(all, std::back_inserter(texts), [](const Column* one) {
      return !one->is_mapped && one->nested == 0 && one->kind != NameKind::kOrigin &&
             !one->is_named_class() && !is_read_by_a_format(one->field);
    });
  }
  const Column* const text = texts.empty() ? nullptr : texts.back();
  const bool has_its_name =
      text != nullptr && (text->field == "text" || has_name(field::kInstruction, text->field));
  if (text == nullptr || has_name(field::kOutput, text->field) ||
      has_name("chosen rejected system systemprompt systemmessage tools", text->field) ||
      (is_named && !has_its_name)) {
    return std::vector<ColumnMapping>{};
  }
  std::vector<std::string> rivals;
  for (const Column* one : texts) {
    const bool is_class = one->has_few_values() && one->is_short();
    if (one == text ||
        !(is_class || has_name(kFirstTexts, one->field) || is_read_by_a_format(one->field))) {
      rivals.push_back(one->name);
    }
  }
  if (rivals.size() > 1 && !has_its_name) {
    return fail(ErrorCode::kData, strf("each of {} may be the prompt", quoted_names(rivals)), "",
                "name its column with --data-columns prompt=COLUMN");
  }
  return mappings(text, nullptr, all);
}

std::vector<std::string> ColumnValues::find_content() const {
  std::vector<std::string> out;
  for (const Column* one : common()) {
    const bool is_rich = one->lists > 0 || (!one->repeats() && one->has_words(kPhrase));
    const bool is_content = one->kind == NameKind::kRequest ||
                            (one->kind != NameKind::kAnswer && one->has_words(kParagraph)) ||
                            (one->kind == NameKind::kNote && one->has_words(kSentence)) ||
                            (one->kind == NameKind::kUnknown && is_rich);
    if (is_content && !one->is_mapped && !is_read_by_a_format(one->field)) {
      out.push_back(one->name);
    }
  }
  return out;
}

}  // namespace yeto::data
