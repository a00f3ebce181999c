// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/detect.h"

#include <algorithm>
#include <array>
#include <set>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/data/rows/agent_logs.h"
#include "yeto/data/rows/column_values.h"
#include "yeto/data/rows/image_files.h"
#include "yeto/data/rows/json_hints.h"
#include "yeto/data/rows/parsed_rows.h"
#include "yeto/data/rows/unused_fields.h"

namespace yeto::data {
namespace {

constexpr std::size_t kRowsLookedAt = 100;
constexpr std::size_t kKeysNamed = 12;
constexpr std::size_t kRowsNamed = 3;
// Where aliases make several formats fit, the earlier one is taken.
constexpr std::array kKnownFormats = {
    RowFormat::kOpenai, RowFormat::kSharegpt, RowFormat::kPromptCompletion,
    RowFormat::kAlpaca, RowFormat::kText,     RowFormat::kTokens};

NameMatch match_of(const Fields& row, Names names) {
  const Field found = row.find(names);
  return found.value.absent() ? NameMatch::kNone : found.match;
}

// Two fields that a format needs. Mapping one of them is enough to ask for that format.
NameMatch match_of_both(NameMatch a, NameMatch b) {
  const auto [weaker, stronger] = std::minmax(a, b);
  return weaker != NameMatch::kNone && stronger == NameMatch::kMapped ? stronger : weaker;
}

NameMatch format_match(RowFormat format, const Fields& row) {
  switch (format) {
    case RowFormat::kOpenai:
      return match_of(row, field::kMessages);
    case RowFormat::kSharegpt:
      return match_of(row, field::kConversations);
    case RowFormat::kAlpaca:
      if (match_of(row, field::kOutput) == NameMatch::kMapped &&
          has_media(row.find(kImageFields).value)) {
        return NameMatch::kMapped;  // A caption needs no question.
      }
      return match_of_both(
          std::max(match_of(row, field::kOutput),
                   calls_column(row).empty() ? NameMatch::kNone : NameMatch::kAlias),
          std::max(match_of(row, field::kInstruction), match_of(row, field::kInput)));
    case RowFormat::kPromptCompletion:
      return match_of_both(match_of(row, field::kPrompt), match_of(row, field::kCompletion));
    case RowFormat::kText:
      return match_of(row, field::kText);
    case RowFormat::kTokens:
      return match_of(row, field::kInputIds);
    case RowFormat::kAuto:
      break;
  }
  return NameMatch::kNone;
}

// The original Alpaca data has a `text` column with the other columns in a prompt template.
bool text_repeats_output(const Fields& row) {
  const Field text = row.find(field::kText);
  const std::string_view output = row.find(field::kOutput).value.text();
  return text.match != NameMatch::kMapped &&
         (format_match(RowFormat::kAlpaca, row) == NameMatch::kExact ||
          format_match(RowFormat::kPromptCompletion, row) == NameMatch::kExact) &&
         ends_with_answer(text.value.text(), output);
}

// Plain text has no place for a system prompt or earlier turns.
bool has_context_beside_prompt(const Fields& row) {
  return row.find(field::kPrompt).value.is(JsonKind::kString) &&
         (!is_empty_value(row.find(field::kSystem).value) ||
          !is_empty_value(row.find(field::kHistory).value));
}

// Of several formats that fit, `only=` chooses the one whose column it names last.
void keep_last_named(const std::vector<FieldFormat>& fields, std::vector<RowFormat>& formats) {
  constexpr std::pair<std::string_view, RowFormat> kColumnFormats[] = {
      {"messages", RowFormat::kOpenai},
      {"conversations", RowFormat::kSharegpt},
      {"completion", RowFormat::kPromptCompletion},
      {"output", RowFormat::kAlpaca},
      {"text", RowFormat::kText},
      {"input_ids", RowFormat::kTokens}};
  for (std::size_t i = fields.size(); i > 0; --i) {
    for (const auto& [column, format] : kColumnFormats) {
      if (fields[i - 1].field == column && std::ranges::count(formats, format) > 0) {
        formats = {format};
        return;
      }
    }
  }
}

std::vector<Remedy> preference_remedies(const Fields& row) {
  const auto mapped = [&](std::string_view field, Names names) {
    return mapped_columns(field, {std::string(row.find(names).name)});
  };
  const std::string all = "to train on all answers";
  const std::string good = "to train only the good answers";
  const Names verdict = row.find(field::kRejected).value ? field::kRejected : field::kLabel;
  return {{.purpose = all, .mode = Preference::kPairs},
          {.purpose = all, .mode = Preference::kLabels},
          {good, mapped("output", field::kChosen)},
          {good, mapped("messages", field::kChosen)},
          {strf("if `{}` means something else", row.find(verdict).name),
           mapped(kIgnoreColumn, verdict)}};
}

// What the first rows of a source say about its format.
class FormatVotes {
 public:
  void add(JsonValue object, const RowPlace& place, const RowsRecipe& recipe) {
    const Fields row(object, Level::kRow, recipe);
    if (++rows_ == 1) {
      std::string text;
      append_as_written(object, text);
      wrapped_hint_ = wrapped_rows_hint(text);
    }
    if (const std::string reason = preference_reason(row); !reason.empty() && ++preferences_ == 1) {
      first_preference_ = strf("{}: {}", place.text, reason);
      preference_remedies_ = preference_remedies(row);
    }
    log_format_ = log_format_.empty() ? log_format_of(object) : log_format_;
    renderings_ += text_repeats_output(row) ? 1 : 0;
    const RowFormat pair = recipe.preference == Preference::kNone
                               ? RowFormat::kAuto
                               : pair_format(row).value_or(RowFormat::kAuto);
    pairs_ += pair == RowFormat::kAuto ? 0 : 1;
    if (recipe.preference != Preference::kNone) {
      needs_template_ = needs_template_ || has_context_beside_prompt(row);
    }
    labels_ += row.find(field::kLabel).value.absent() ? 0 : 1;
    for (std::size_t i = 0; i < kKnownFormats.size(); ++i) {
      const NameMatch as_pair = pair == kKnownFormats[i] ? NameMatch::kExact : NameMatch::kNone;
      matches_[i].push_back(pair == RowFormat::kAuto ? format_match(kKnownFormats[i], row)
                                                     : as_pair);
    }
    for (const Fields::Member& member : row.members()) {
      keys_.emplace(member.name);
    }
  }

  std::size_t rows() const { return rows_; }

  // Whether the rows are no agent's log, and have no format that has an answer.
  bool may_have_classes() const {
    const std::vector<RowFormat> best = most_common(NameMatch::kAlias);
    return log_format_.empty() && (best.empty() || best == std::vector{RowFormat::kText});
  }

  bool has_columns(const std::vector<ColumnMapping>& mappings) const {
    return !mappings.empty() && std::ranges::all_of(mappings, [&](const ColumnMapping& one) {
      return one.field == kIgnoreColumn || keys_.contains(one.column);
    });
  }

  Status check_mode(const Source& source, const RowsRecipe& recipe) const {
    const Preference wanted = recipe.preference;
    if (wanted == Preference::kPairs && pairs_ == 0) {
      return fail(ErrorCode::kData, "--training-mode dpo needs rows with `chosen` and `rejected`",
                  keys_text(source),
                  "name them with --data-columns chosen=COLUMN,rejected=COLUMN; for single answers "
                  "with a `label`, use --training-mode kto");
    }
    if (wanted == Preference::kLabels && pairs_ + labels_ == 0) {
      return fail(ErrorCode::kData, "--training-mode kto needs rows with a `label`, or pairs",
                  keys_text(source), "name the column with --data-columns label=COLUMN");
    }
    if (wanted == Preference::kNone && 2 * preferences_ >= rows_) {
      return fail(ErrorCode::kData,
                  "preference data (DPO, KTO) is not supported in supervised fine-tuning",
                  first_preference_, tried_hint(preference_remedies_, {recipe, source}));
    }
    return Unit{};
  }

  Result<RowFormat> decide(const Source& source, const RuleReport& unreadable) const {
    for (const NameMatch least : {NameMatch::kMapped, NameMatch::kExact, NameMatch::kAlias}) {
      std::vector<RowFormat> best = most_common(least);
      if (least == NameMatch::kExact) {
        keep_last_named(source.word.fields, best);
      }
      if (best.size() > 1 && least == NameMatch::kExact) {
        return fail(ErrorCode::kData,
                    strf("the format is ambiguous: {} and {} match the first {} rows",
                         format_name(best[0]), format_name(best[1]), rows_),
                    keys_text(source), "set the format with SRC#format=NAME or --data-format NAME");
      }
      if (!best.empty()) {
        const bool is_plain = best.front() == RowFormat::kPromptCompletion;
        return is_plain && needs_template_ ? RowFormat::kAlpaca : best.front();
      }
    }
    if (!log_format_.empty()) {
      return fail(
          ErrorCode::kData, strf("this is an agent's log ({}), not training rows", log_format_),
          source.word.text,
          strf("convert it first: yeto codex-traces {} --out rows.jsonl", source.word.text));
    }
    const std::string dropped = unreadable.dropped() > 0 ? "\n" + unreadable.text(kRowsNamed) : "";
    const std::string wrapped =
        rows_ == 1 && !wrapped_hint_.empty() ? wrapped_hint_ + "\nOtherwise, " : "";
    return fail(
        ErrorCode::kData, strf("the first {} rows match no supported format", rows_),
        keys_text(source) + dropped,
        wrapped +
            "name the columns to train on with --data-columns: "
            "instruction=COLUMN,output=COLUMN for questions and answers, messages=COLUMN for "
            "conversations, or text=COLUMN for plain text. If only a few rows have a format's "
            "fields, set it with --data-format");
  }

 private:
  // The formats that the most rows match at least that well, if that is half of the rows or more.
  std::vector<RowFormat> most_common(NameMatch least) const {
    std::vector<RowFormat> out;
    std::size_t most = (rows_ + 1) / 2;
    for (std::size_t i = 0; i < kKnownFormats.size(); ++i) {
      const auto count = static_cast<std::size_t>(
          std::ranges::count_if(matches_[i], [&](NameMatch match) { return match >= least; }));
      if (count < most || (kKnownFormats[i] == RowFormat::kText && text_is_a_copy())) {
        continue;
      }
      if (count > most) {
        out.clear();
      }
      most = count;
      out.push_back(kKnownFormats[i]);
    }
    return out;
  }

  bool text_is_a_copy() const { return 2 * renderings_ > rows_; }

  std::string keys_text(const Source& source) const {
    std::string out;
    std::size_t named = 0;
    for (const std::string& key : keys_) {
      if (++named > kKeysNamed) {
        out += ", …";
        break;
      }
      out += (out.empty() ? "" : ", ") + key;
    }
    return strf("{}: keys {}", source.word.text, out.empty() ? "none" : out);
  }

  std::array<std::vector<NameMatch>, kKnownFormats.size()> matches_;
  std::set<std::string, std::less<>> keys_;
  std::size_t rows_ = 0;
  std::size_t renderings_ = 0;
  std::size_t preferences_ = 0;
  std::size_t pairs_ = 0;
  std::size_t labels_ = 0;
  bool needs_template_ = false;
  std::string first_preference_;
  std::vector<Remedy> preference_remedies_;
  std::string_view log_format_;  // Set if a row is a record of an agent's log.
  std::string wrapped_hint_;     // Set if the first row looks like a whole dataset.
};

// Text, a message or a list of messages, as opposed to a flag such as "rejected": false.
bool is_answer(const Field& found) {
  return !is_empty_value(found.value) && found.value.kind() >= JsonKind::kString;
}

// Some datasets repeat the chosen conversation as `messages`, for supervised fine-tuning.
bool chosen_is_messages(const Fields& row, JsonValue chosen) {
  std::string a;
  std::string b;
  append_sorted(chosen, a);
  append_sorted(row.find(field::kMessages).value, b);
  return a == b;
}

}  // namespace

bool ends_with_answer(std::string_view text, std::string_view answer) {
  const std::size_t marker = text.ends_with('>') ? text.rfind('<') : std::string_view::npos;
  std::string_view bare = text.substr(0, marker);
  bare.remove_suffix(bare.ends_with(' ') ? 1 : 0);
  return !answer.empty() && (text.ends_with(answer) || bare.ends_with(answer));
}

std::string preference_reason(const Fields& row) {
  const Field chosen = row.find(field::kChosen);
  const Field rejected = row.find(field::kRejected);
  if (is_answer(chosen) && is_answer(rejected) && !chosen_is_messages(row, chosen.value)) {
    return strf("`{}` and `{}` are a preference pair, for --training-mode dpo", chosen.name,
                rejected.name);
  }
  // In ms-swift's pairs the chosen answer is the row's own.
  const Field other = row.find(field::kOwnRejected);
  const bool answer_is_mapped = row.find(field::kOutput).match == NameMatch::kMapped ||
                                row.find(field::kMessages).match == NameMatch::kMapped;
  if (!is_answer(chosen) && is_answer(other) && !answer_is_mapped) {
    return strf("`{}` is the worse answer of a preference pair, for --training-mode dpo",
                other.name);
  }
  const Field label = row.find(field::kLabel);
  const bool is_boolean = label.value.is(JsonKind::kTrue) || label.value.is(JsonKind::kFalse) ||
                          has_name("true false True False TRUE FALSE", label.value.text()) ||
                          (folded_name(label.name) == "ktotag" && !is_empty_value(label.value));
  if (is_boolean && (row.find(field::kMessages).value || row.find(field::kConversations).value ||
                     row.find(field::kOutput).value)) {
    return strf("`{}` marks the answer as good or bad, for --training-mode kto", label.name);
  }
  return {};
}

Names calls_column(const Fields& row) {
  const auto has = [&](Names names) { return !row.find(names).value.absent(); };
  const auto has_json = [&](Names names) {
    const JsonValue value = row.find(names).value;
    return value.kind() > JsonKind::kString || value.text().starts_with('[') ||
           value.text().starts_with('{');
  };
  if (has("answers") && has("tools")) {  // As in xLAM.
    return "answers";
  }
  if (has_json(field::kCalls) && !is_empty_value(row.find(field::kCalls).value)) {
    return field::kCalls;
  }
  const JsonValue arguments = row.find(field::kArguments).value;
  const bool fits = has_json(field::kArguments) || (arguments && is_empty_value(arguments));
  return has(field::kCalledTool) && fits ? field::kCalledTool : "";
}

std::optional<RowFormat> pair_format(const Fields& row) {
  const auto has = [&](Names names) { return match_of(row, names) != NameMatch::kNone; };
  const auto answers = [&](Names names) {
    return row.find(names).value.kind() >= JsonKind::kNumber;
  };
  if (!answers(field::kChosen) && !answers(field::kRejected)) {
    return std::nullopt;
  }
  if (has(field::kConversations)) {
    return RowFormat::kSharegpt;
  }
  if (has(field::kMessages) || row.find(field::kInput).value.find("messages")) {
    return RowFormat::kOpenai;
  }
  const bool is_question =
      match_of(row, "instruction") > match_of(row, field::kPrompt) ||
      (!has(field::kPrompt) && (has(field::kInstruction) || has(field::kInput)));
  return is_question ? RowFormat::kAlpaca : RowFormat::kPromptCompletion;
}

Result<RowFormat> find_format(Source& source, std::uint32_t index, const RowsRecipe& recipe) {
  std::vector<ColumnMapping> inherited = std::exchange(source.classes, {});
  source.content.clear();
  const RowFormat asked =
      source.word.format == RowFormat::kAuto ? recipe.format : source.word.format;
  if (asked != RowFormat::kAuto) {
    return asked;
  }
  ParsedRows rows(source, index, recipe);
  FormatVotes votes;
  ColumnValues values;
  RuleReport unreadable;
  while (votes.rows() < std::min<std::uint64_t>(kRowsLookedAt, source.word.rows.value_or(-1))) {
    YETO_ASSIGN(const bool more, rows.next(unreadable));
    if (!more) {
      break;
    }
    votes.add(rows.row(), rows.place(), recipe);
    values.add(Fields(rows.row(), Level::kRow, recipe));
  }
  if (votes.rows() == 0) {
    return RowFormat::kText;
  }
  YETO_TRY(votes.check_mode(source, recipe));
  Result<RowFormat> format = votes.decide(source, unreadable);
  if (recipe.has_settled_fields || !recipe.judges_values) {
    return format;
  }
  if (recipe.preference == Preference::kNone && votes.may_have_classes()) {
    // Damage that lies beyond the rows that are trained must not stop the run.
    while (values.wants_more() && rows.next(unreadable).value_or(false)) {
      values.add(Fields(rows.row(), Level::kRow, recipe));
    }
    YETO_ASSIGN(source.classes, votes.has_columns(inherited)
                                    ? Result<std::vector<ColumnMapping>>(std::move(inherited))
                                    : values.find_classes({recipe, source}));
    format = source.classes.empty() ? format : RowFormat::kAlpaca;
  }
  if (format == RowFormat::kText || format == RowFormat::kAlpaca ||
      format == RowFormat::kPromptCompletion) {
    source.content = values.find_content();
  }
  return format;
}

}  // namespace yeto::data
