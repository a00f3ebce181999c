// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/questions.h"

#include <algorithm>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/data/rows/column_values.h"
#include "yeto/data/rows/field_formats.h"
#include "yeto/data/rows/normaliser.h"
#include "yeto/data/rows/parsed_rows.h"
#include "yeto/data/rows/prompt_format.h"

namespace yeto::data {
namespace {

constexpr std::size_t kQuestionsSampled = 1000;

NameMatch filled_match(const Fields& row, Names names) {
  const Field found = row.find(names);
  return found.value.absent() ? NameMatch::kNone : found.match;
}

// The format that the row would have with an answer.
RowFormat asked_format(const Fields& row) {
  const auto match = [&](Names names) { return filled_match(row, names); };
  const NameMatch messages = match(field::kMessages);
  const NameMatch conversations = match(field::kConversations);
  const NameMatch chat = std::max(messages, conversations);
  const NameMatch question = std::max(match(field::kInstruction), match(field::kInput));
  const bool is_mapped = std::max(question, match(field::kText)) == NameMatch::kMapped;
  if (chat == NameMatch::kMapped || (chat != NameMatch::kNone && !is_mapped)) {
    return conversations > messages ? RowFormat::kSharegpt : RowFormat::kOpenai;
  }
  const bool is_alone = std::max({match(field::kInput), match(field::kOutput),
                                  match(field::kHistory)}) == NameMatch::kNone;
  if (match(field::kPrompt) > match("instruction") &&
      (is_alone || match(field::kCompletion) != NameMatch::kNone)) {
    return RowFormat::kPromptCompletion;
  }
  return question == NameMatch::kNone && match(field::kText) != NameMatch::kNone
             ? RowFormat::kText
             : RowFormat::kAlpaca;
}

// Decides from the first rows which column has the text, and whether strings get the template.
Status settle_question(Source& source, RowFormat format, RowsRecipe recipe) {
  ParsedRows rows(source, 0, recipe);
  RuleReport unreadable;
  ColumnValues values;
  std::vector<StringPrompt> prompts;
  bool is_mapped = false;  // Even if all its cells are empty.
  for (std::size_t i = 0; i < kQuestionsSampled && rows.next(unreadable).value_or(false); ++i) {
    const Fields row(rows.row(), Level::kRow, recipe);
    values.add(row);
    is_mapped = is_mapped || row.find("instruction prompt").match == NameMatch::kMapped;
    const JsonValue prompt = row.find(field::kPrompt).value;
    if (prompts.size() < kPromptsSampled && prompt.is(JsonKind::kString)) {
      prompts.push_back({plain_text(prompt.text()), ""});
    }
  }
  if (format == RowFormat::kAuto && !is_mapped) {
    YETO_ASSIGN(source.classes, values.find_question());
  }
  if (format == RowFormat::kAlpaca || (!recipe.prompt_format && !recipe.system_prompt.empty())) {
    recipe.prompt_format = {true, ""};
  }
  recipe.sources = {source.word};
  YETO_ASSIGN(const auto chosen, choose_prompt_formats(recipe, {RowFormat::kPromptCompletion},
                                                       [&](std::size_t) { return prompts; }));
  source.prompt_format = chosen.front();
  return Unit{};
}

// Returns how many rows it has visited.
Result<std::uint64_t> visit_source(Source source, const RowsRecipe& recipe, std::uint64_t limit,
                                   const std::function<void(const AskedRow&)>& visit) {
  const RowFormat format =
      source.word.format == RowFormat::kAuto ? recipe.format : source.word.format;
  YETO_TRY(settle_question(source, format, recipe));
  // The patterns are applied here, because ParsedRows would keep only the fields that they build.
  const std::vector<FieldFormat> patterns = std::exchange(source.word.fields, {});
  std::uint64_t count = 0;
  const auto give = [&](const AskedRow& row) {
    if (count < limit) {
      ++count;
      visit(row);
    }
  };
  ParsedRows rows(source, 0, recipe);
  rows.on_drop([&](const std::string& why) { give({.place = rows.place().text, .problem = why}); });
  Normaliser normaliser(recipe);
  RuleReport unreadable;
  JsonTree built;
  while (count < limit) {
    YETO_ASSIGN(const bool more, rows.next(unreadable));
    if (!more) {
      break;
    }
    AskedRow row{.place = rows.place().text};
    append_as_written(rows.row(), row.columns);
    const std::string text = patterns.empty() ? "" : formatted_row(rows.row(), patterns);
    if (const auto fault = patterns.empty() ? std::nullopt : built.parse(text)) {
      row.problem = strf("in the source's options: {}", fault->what);
    } else {
      normaliser.read_from(source, rows.place().file);
      Normalised made =
          normaliser.ask(patterns.empty() ? rows.row() : built.root(), format, row.used);
      row.problem = made.refusal ? made.refusal->text : "";
      row.json = made.refusal ? "" : std::move(made.row.json);
    }
    give(row);
  }
  return count;
}

}  // namespace

Normalised Normaliser::ask(JsonValue row, RowFormat format, std::vector<std::string>& used) {
  reset();
  Fields fields = open(row, Level::kRow);
  for (const ColumnMapping& mapping : source_->classes) {
    fields.map_column(mapping, row);
  }
  if (media(fields, listed_images_) &&
      open_row(fields, format == RowFormat::kAuto ? asked_format(fields) : format) &&
      check_row_placeholders(row, out_.row)) {
    add_system_prompt(out_.row);
    attach_images(out_.row);
  }
  for (const Fields::Member& member : fields.members()) {
    if (member.used) {
      used.push_back(plain_text(member.name));
    }
  }
  return std::move(out_);
}

bool Normaliser::open_row(Fields& row, RowFormat format) {
  switch (format) {
    case RowFormat::kOpenai:
      return open_conversation(row, row.take(field::kMessages), format);
    case RowFormat::kSharegpt:
      return open_conversation(row, row.take(field::kConversations), format);
    case RowFormat::kPromptCompletion:
      return open_question(row, {row.take(field::kPrompt), Field{}});
    case RowFormat::kText:
      return open_question(row, {row.take(field::kText), Field{}});
    case RowFormat::kAlpaca:
      return open_question(row, question_fields(row));
    default:
      return refuse(Rule::kSchema, "a row of token ids has no prompt");
  }
}

bool Normaliser::open_conversation(Fields& row, const Field& found, RowFormat format) {
  if (!messages(found, format) || !system(row, format == RowFormat::kSharegpt)) {
    return false;
  }
  if (!chat_.messages.empty() && chat_.messages.back().role == Role::kAssistant) {
    chat_.messages.pop_back();
  }
  if (chat_.messages.empty()) {
    return refuse(Rule::kSchema, "the conversation has no message to answer");
  }
  add(Role::kAssistant, "");
  return chat_options(row) && finish_chat();
}

bool Normaliser::open_question(Fields& row, const std::array<Field, 2>& parts) {
  const Field& first = parts[0].value.absent() ? parts[1] : parts[0];
  if (is_message_list(first.value)) {
    return open_conversation(row, first, RowFormat::kOpenai);
  }
  if (first.value.absent() && is_message_list(row.find(field::kChosen).value)) {
    return open_conversation(row, row.take(field::kChosen), RowFormat::kOpenai);
  }
  const auto is_missing = [](const Field& one) {
    return one.value.absent() || (one.value.is(JsonKind::kString) && is_blank(one.value.text()));
  };
  if (listed_images_.empty() && std::ranges::all_of(parts, is_missing)) {
    return refuse(Rule::kSchema,
                  first.value ? strf("`{}` is empty", first.name) : "the row has no prompt");
  }
  if (gets_template() && first.value.text().starts_with(canonical_text(kHumanTurn))) {
    return finish_question(row, first.value.text(), "");
  }
  if (!question(row, parts) || !system(row, true) || !chat_options(row)) {
    return false;
  }
  // Plain text has no place for a system prompt, earlier turns, tools or images.
  if (!gets_template() && chat_.messages.size() == 1 && chat_.tools.written.empty() &&
      listed_images_.empty()) {
    return finish_completion({first.name, chat_.messages.front().content}, {});
  }
  add(Role::kAssistant, "");
  return finish_chat();
}

Status visit_questions(RowsRecipe recipe, const std::vector<Source>& sources,
                       const std::function<void(const AskedRow&)>& visit) {
  recipe.keep_empty = true;
  recipe.train_on = TrainOn::kLast;
  std::uint64_t left = recipe.max_rows.value_or(-1);
  for (const Source& source : sources) {
    const SourceWord& word = source.word;
    if (word.weight || word.repeat > 1 || word.min_tokens > 0) {
      return fail(ErrorCode::kConflict, "weight=, repeat= and min-tokens= are only for training",
                  word.text, "remove the option");
    }
    YETO_ASSIGN(const std::uint64_t count,
                visit_source(source, recipe, std::min(left, word.rows.value_or(-1)), visit));
    left -= count;
  }
  return Unit{};
}

}  // namespace yeto::data
