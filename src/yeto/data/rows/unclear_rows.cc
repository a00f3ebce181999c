// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/unclear_rows.h"

#include <algorithm>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/shell.h"

namespace yeto::data {
namespace {

using Columns = std::vector<std::string>;

constexpr std::size_t kFieldsNamed = 12;

std::string joined(const Columns& parts, std::string_view separator) {
  std::string out;
  for (const std::string& part : parts) {
    out += strf("{}{}", out.empty() ? "" : separator, part);
  }
  return out;
}

std::string mapping_flag(std::string_view field, const Columns& columns) {
  Columns pairs;
  for (const std::string& column : columns) {
    pairs.push_back(strf("{}={}", field, plain_text(column)));
  }
  return "--data-columns " + shell_quote(joined(pairs, ","));
}

// --data with the source's options, and one that reads only `kept`, and perhaps a `pattern`.
std::string source_flag(const SourceWord& word, const Columns& kept, const std::string& pattern) {
  Columns options;
  if (!kept.empty()) {
    options.push_back("only=" + escaped_option(plain_text(joined(kept, "|"))));
  }
  if (!pattern.empty()) {
    options.push_back(pattern);
  }
  const char separator = word.text.find('#') == std::string::npos ? '#' : ',';
  return "--data " + shell_quote(word.text + separator + joined(options, ","));
}

bool holds_choices(const std::string& name) {
  const std::string folded = folded_name(name);
  return has_name("a b c d e", folded) || folded.starts_with("choice") ||
         folded.starts_with("option");
}

// Puts choices after the question, and other columns before it. RL keeps all other columns, for its
// reward functions.
std::string pattern_flag(const Columns& names, const Fields& row, RowShape shape,
                         const SourceWord& word) {
  const auto is_question = [](const Fields::Member& one) {
    return one.used && (has_name(field::kInstruction, one.folded) || one.folded == "text");
  };
  const auto question = std::ranges::find_if(row.members(), is_question);
  Columns parts;
  std::ranges::remove_copy_if(names, std::back_inserter(parts), holds_choices);
  Columns kept;
  for (auto member = row.members().begin(); member != row.members().end(); ++member) {
    if (member == question) {
      parts.emplace_back(member->name);
    } else if (member->used || shape == RowShape::kPrompt) {
      kept.emplace_back(member->name);
    }
  }
  std::ranges::copy_if(names, std::back_inserter(parts), holds_choices);
  const std::string asked = question == row.members().end() ? "" : question->folded;
  const std::string field = shape == RowShape::kPrompt       ? "prompt"
                            : has_name("prompt text", asked) ? asked
                                                             : "instruction";
  const std::string pattern = plain_text("{" + joined(parts, "}\\n\\n{") + "}");
  return source_flag(word, kept, field + "=" + escaped_option(pattern));
}

// The field that a lone column is probably meant as, or nothing.
std::string_view likely_field(const std::string& name, const Fields& row, RowShape shape) {
  const std::string_view similar = similar_field(name) == "weight" ? "train" : similar_field(name);
  if (has_name(kMappableRowFields, similar) || has_name(kMappableMessageFields, similar)) {
    return similar;
  }
  const std::string folded = folded_name(name);
  for (const auto& [part, field] : {std::pair{"system", "system"},
                                    {"reason", "reasoning_content"},
                                    {"think", "reasoning_content"},
                                    {"thought", "reasoning_content"},
                                    {"image", "images"},
                                    {"tool", "tools"}}) {
    if (folded.find(part) != std::string::npos) {
      return field;
    }
  }
  const auto is_used = [&](Names names) {
    return std::ranges::any_of(row.members(), [&](const Fields::Member& one) {
      return one.used && has_name(names, one.folded);
    });
  };
  const auto column = std::ranges::find(row.members(), name, &Fields::Member::name);
  const bool is_text = column != row.members().end() && column->value.is(JsonKind::kString);
  const bool has_room = is_used(field::kOutput) && !is_used(field::kInput);
  return shape == RowShape::kColumns && is_text && has_room ? "input" : "";
}

std::string way_to_use(const Columns& names, const Fields& row, RowShape shape,
                       const SourceWord& word) {
  const std::string& first = names.front();
  if (shape == RowShape::kText && names.size() == 1) {
    return strf("to train it as the answer, pass {} {}", mapping_flag("instruction", {"text"}),
                mapping_flag("output", names));
  }
  if (std::ranges::any_of(names, is_loss_switch)) {
    return "to obey it, remove the rows that are not to be trained, or give assistant messages "
           "\"train\": false";
  }
  if (const std::string_view field = likely_field(first, row, shape);
      names.size() == 1 && !field.empty() && field != first && shape != RowShape::kPrompt) {
    return "to use it, pass " + mapping_flag(field, names);
  }
  const bool has_messages = std::ranges::any_of(row.members(), [](const Fields::Member& one) {
    return one.used && one.value.is(JsonKind::kArray);
  });
  if (shape == RowShape::kConversation || has_messages) {
    return "to use it, write it into a message's content";
  }
  const std::string use =
      "to add it to the question, pass " + pattern_flag(names, row, shape, word);
  return names.size() == 1 ? use
                           : use + "\nbut remove any {column} there that gives the answer away";
}

}  // namespace

std::string UnclearRow::text() const {
  return strf("`{}` {} not used", joined(names, "`, `"), names.size() == 1 ? "is" : "are");
}

UnclearRow unclear_row(Columns names, const Fields& row, RowShape shape, const SourceWord& word) {
  if (names.empty()) {
    return {};
  }
  names.resize(std::min(names.size(), kFieldsNamed));
  std::string advice = strf("{}\nto leave it out, pass {}", way_to_use(names, row, shape, word),
                            mapping_flag(kIgnoreColumn, names));
  if (shape == RowShape::kPrompt) {
    Columns all;
    for (const Fields::Member& member : row.members()) {
      all.emplace_back(member.name);
    }
    advice += "\nif only a reward function reads it, pass " + source_flag(word, all, "");
  }
  return {std::move(names), std::move(advice)};
}

void UnclearRows::add(UnclearRow row, const RowPlace& place) {
  ++count_;
  if (row.names.size() > widest_.names.size()) {
    widest_ = std::move(row);
    place_ = place.text;
  }
}

Status UnclearRows::judge(std::uint64_t read) const {
  if (are_few(count_, read, kDroppedMaxDefault)) {
    return Unit{};
  }
  return fail(ErrorCode::kData,
              strf("{} of {} rows have a field that could change what is trained: {}", count_, read,
                   widest_.text()),
              place_, widest_.advice);
}

}  // namespace yeto::data
