// SPDX-License-Identifier: Apache-2.0
// One function per row format. Rows of token ids are in token_rows.cc.
#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/data/rows/detect.h"
#include "yeto/data/rows/image_files.h"
#include "yeto/data/rows/normaliser.h"
#include "yeto/data/rows/unused_fields.h"

namespace yeto::data {
namespace {

// Variables that the rendering sets itself, and arguments of apply_chat_template that are not
// variables at all.
constexpr Names kReservedTemplateArgs =
    "messages tools add_generation_prompt continue_final_message chat_template tokenize";

std::string joined_lines(std::string_view a, std::string_view b) {
  return strf("{}{}{}", a, a.empty() || b.empty() ? "" : "\\n", b);
}

}  // namespace

bool Normaliser::format(Fields& row, RowFormat format) {
  if (recipe_.images.wanted() && (format == RowFormat::kText || format == RowFormat::kTokens)) {
    if (const Field image = row.find(kImageFields); has_media(image.value)) {
      return refuse(Rule::kImage,
                    strf("the format {0} cannot have `{1}`; pass --data-columns output=COLUMN to "
                         "train on captions, or ignore={1} to leave the images out",
                         format_name(format), image.name));
    }
  }
  switch (format) {
    case RowFormat::kOpenai:
    case RowFormat::kSharegpt:
      return media(row, listed_images_) && conversation(row, format);
    case RowFormat::kAlpaca:
      return media(row, listed_images_) && alpaca(row);
    case RowFormat::kPromptCompletion:
      return media(row, listed_images_) && prompt_completion(row);
    case RowFormat::kText:
      return text(row);
    case RowFormat::kTokens:
      return tokens(row);
    case RowFormat::kAuto:
      break;
  }
  YETO_CHECK(false, "a format is chosen before rows are read");
  return false;
}

bool Normaliser::conversation(Fields& row, RowFormat format) {
  const bool sharegpt = format == RowFormat::kSharegpt;
  return messages(row.take(sharegpt ? field::kConversations : field::kMessages), format) &&
         system(row, sharegpt) && chat_options(row) && finish_chat();
}

// Puts the row's system prompt before its messages. Unless `always` is set, a system message of
// the conversation wins, as it does in other trainers, and the field stays unused.
bool Normaliser::system(Fields& row, bool always) {
  std::vector<Message>& all = chat_.messages;
  if (!always && !all.empty() && all.front().role == Role::kSystem) {
    return true;
  }
  Field found = row.take(field::kSystem);
  Message message;
  message.role = Role::kSystem;
  path_ = strf("{}.", found.name);
  if (found.value.is(JsonKind::kObject)) {  // As Gemini writes it.
    Fields inner = open(found.value, Level::kNested);
    inner.take("role");
    found.value = inner.take("content parts text").value;
    close(inner, path_);
  }
  const bool has_parts = found.value.is(JsonKind::kArray);
  if (has_parts ? !content(found, message) : !optional_text(found, message.content)) {
    return false;
  }
  if (!message.content.empty()) {
    all.insert(all.begin(), std::move(message));
  }
  return true;
}

// The instruction and the input.
std::array<Field, 2> Normaliser::question_fields(Fields& row) {
  // `input` and `output` are a whole example, so a `prompt` or `user` beside them may be anything.
  const bool whole = row.find(field::kInput).match == NameMatch::kExact &&
                     row.find(field::kOutput).match == NameMatch::kExact;
  const Field instruction = row.take(whole ? "instruction" : field::kInstruction);
  // A `context` that is not text stays unused.
  const Field context = row.find(field::kInput);
  const bool usable = context.match != NameMatch::kAlias || scalar_text(context.value);
  return {instruction, usable ? row.take(field::kInput) : Field{context.name, {}}};
}

bool Normaliser::alpaca(Fields& row) {
  const auto [instruction, input] = question_fields(row);
  const Field output = row.take(field::kOutput);
  if (const Field& asked = instruction.value.absent() ? input : instruction;
      (instruction.value.absent() || is_empty_value(input.value)) && is_message_list(asked.value)) {
    return continued_chat(row, asked, output);
  }
  // Beside an answer, calls may come before it or with it, so they stay unused.
  const Names calls = is_empty_value(output.value) ? calls_column(row) : "";
  const std::optional<std::string_view> answer = calls.empty() ? answer_text(output) : "";
  if (!answer) {
    return refuse_type(output, "a string");
  }
  if (!question(row, {instruction, input})) {
    return false;
  }
  const bool is_class = source_ != nullptr && !source_->classes.empty();
  add(Role::kAssistant, is_class ? trimmed_spaces(*answer) : *answer);
  if (!calls.empty() && !column_calls(row, calls, chat_.messages.back())) {
    return false;
  }
  // In some datasets, `reasoning` only says whether the answer has any.
  const JsonValue alias = row.find(field::kReasoning).value;
  const bool takes_alias = !recipe_.has_settled_fields && alias.is(JsonKind::kString) &&
                           !has_name("on off true false low medium high", alias.text());
  return optional_text(row.take(takes_alias ? field::kReasoning : "reasoning_content"),
                       chat_.messages.back().reasoning) &&
         system(row, true) && chat_options(row) && finish_chat();
}

// Adds the row's history, and a user message of an instruction and an input.
bool Normaliser::question(Fields& row, const std::array<Field, 2>& parts) {
  std::string asked;
  for (const Field& found : parts) {
    if (!found.value.absent() && !scalar_text(found.value)) {
      return refuse_type(found, "a string");
    }
    asked = joined_lines(asked, scalar_text(found.value).value_or(""));
  }
  const bool is_caption = !listed_images_.empty() && !parts[0].value && !parts[1].value;
  if (asked.empty() && !is_caption) {
    return refuse(Rule::kSchema,
                  strf("`{}` and `{}` are both empty", parts[0].name, parts[1].name));
  }
  if (!history(row.take(field::kHistory))) {
    return false;
  }
  add(Role::kUser, keep(std::move(asked)));
  return true;
}

bool Normaliser::history(const Field& found) {
  const JsonValue pairs = cell(found.value);
  if (!pairs.absent() && !pairs.is(JsonKind::kArray)) {
    return refuse_type(found, "a list of pairs");
  }
  for (JsonValue pair = pairs.first(); pair; pair = pair.next()) {
    const JsonValue asked = pair.first();
    if (!pair.is(JsonKind::kArray) || pair.size() != 2 || !asked.is(JsonKind::kString) ||
        !asked.next().is(JsonKind::kString)) {
      return refuse(Rule::kSchema,
                    "`history` must be a list of [question, answer] pairs of strings");
    }
    add(Role::kUser, asked.text());
    add(Role::kAssistant, asked.next().text());
  }
  return true;
}

// A table's cell has its messages as JSON, or as Python prints them, which `messages` refuses.
bool Normaliser::is_message_list(JsonValue value) {
  const std::string_view text = value.text();
  const bool python = text.starts_with("[{'role': ") || text.starts_with("[{'content': ");
  return value.is(JsonKind::kArray) || python ||
         (text.starts_with('[') && cell(value).first().find("role"));
}

// A list of messages, and what follows it: more messages, or the assistant's answer as a string.
bool Normaliser::continued_chat(Fields& row, const Field& prompt, const Field& completion) {
  if (!messages(prompt, RowFormat::kOpenai) || !system(row, false)) {
    return false;
  }
  const std::size_t context = chat_.messages.size();
  if (const auto answer = scalar_text(completion.value);
      answer && !is_message_list(completion.value)) {
    add(Role::kAssistant, *answer);
  } else if (!messages(completion, RowFormat::kOpenai)) {
    return false;
  }
  if (!chat_options(row)) {
    return false;
  }
  for (std::size_t i = 0; i < chat_.messages.size(); ++i) {
    Message& message = chat_.messages[i];
    if (i < context && message.train == true) {  // A prompt is never trained.
      leftovers_.push_back({strf("{}[].", prompt.name), "train", prompt.value, Level::kNested});
    }
    message.train =
        i >= context && message.role == Role::kAssistant && message.train.value_or(true);
  }
  return finish_chat();
}

bool Normaliser::prompt_completion(Fields& row) {
  const Field prompt = row.take(field::kPrompt);
  const Field completion = row.take(field::kCompletion);
  if (is_message_list(prompt.value)) {
    return continued_chat(row, prompt, completion);
  }
  const std::optional<std::string_view> before = scalar_text(prompt.value);
  const std::optional<std::string_view> answer = answer_text(completion);
  if (!before || !answer) {
    return refuse(Rule::kSchema,
                  strf("`{}` and `{}` must both be strings or both lists of messages, "
                       "they are {} and {}",
                       prompt.name, completion.name, json_kind_name(prompt.value.kind()),
                       json_kind_name(completion.value.kind())));
  }
  // Only the chat template knows how to write an image.
  return gets_template() || !listed_images_.empty()
             ? finish_question(row, *before, *answer)
             : finish_completion({prompt.name, *before}, {completion.name, *answer});
}

// A string prompt and its answer as a conversation.
bool Normaliser::finish_question(Fields& row, std::string_view prompt, std::string_view answer) {
  chat_ = {};
  const bool is_transcript = gets_template() && prompt.starts_with(canonical_text(kHumanTurn));
  if (is_transcript) {
    add_transcript_prompt(prompt);
  } else {
    add(Role::kUser, prompt);
  }
  const bool has_separator = gets_template() && answer.find_first_not_of(' ') == 1;
  add(Role::kAssistant, answer.substr(has_separator ? 1 : 0));
  for (std::size_t i = 0; is_transcript && i < chat_.messages.size(); ++i) {
    chat_.messages[i].train = i + 1 == chat_.messages.size();
  }
  return system(row, true) && chat_options(row) && finish_chat();
}

bool Normaliser::finish_completion(const NamedText& prompt, const NamedText& answer) {
  if (is_blank(answer.text) && !recipe_.keep_empty) {
    return refuse(Rule::kEmptyAnswer, strf("`{}` is empty", answer.name));
  }
  if (is_blank(prompt.text)) {
    out_.row.notes.push_back({Rule::kEmptyPrompt, strf("`{}` is empty", prompt.name)});
  }
  completion_ = answer.text;
  out_.row.kind = RowKind::kCompletion;
  out_.row.json =
      strf(R"({{"completion":"{}","kind":"completion","prompt":"{}"}})", answer.text, prompt.text);
  if (recipe_.dedup == DedupBy::kPrompt) {
    out_.row.prompt_digest = sha256(as_bytes_view(prompt.text));
  }
  return true;
}

bool Normaliser::text(Fields& row) {
  const Field found = row.take(field::kText);
  const JsonValue text = found.value;
  if (!text.is(JsonKind::kString)) {
    return refuse_type(found, "a string");
  }
  if (is_blank(text.text()) && !recipe_.keep_empty) {
    return refuse(Rule::kEmptyAnswer, strf("`{}` is empty", found.name));
  }
  out_.row.kind = RowKind::kText;
  out_.row.json = strf(R"({{"kind":"text","text":"{}"}})", text.text());
  if (recipe_.dedup == DedupBy::kPrompt) {  // it has no answer: equal prompts are equal rows
    out_.row.prompt_digest = sha256(as_bytes_view(out_.row.json));
  }
  return true;
}

// The fields that any conversation can have beside its messages.
bool Normaliser::chat_options(Fields& row) {
  const Field found = row.take("tools");
  const bool use_functions = is_empty_value(found.value) && row.find("functions").value;
  return tools(use_functions ? row.take("functions") : found) && template_args(row);
}

bool Normaliser::template_args(Fields& row) {
  const Field found = row.take(field::kTemplateArgs);
  const JsonValue object = cell(found.value);
  if (!object.absent() && !object.is(JsonKind::kObject)) {
    return refuse_type(found, "an object");
  }
  std::string members;
  const auto append = [&](std::string_view name, JsonValue value) {
    members += strf("{}\"{}\":", members.empty() ? "" : ",", name);
    append_as_written(value, members);
  };
  for (JsonValue key = object.first(); key; key = key.next().next()) {
    if (key.next().absent()) {
      continue;  // Parquet fills in null for the arguments that only other rows have.
    }
    if (has_name(kReservedTemplateArgs, key.text())) {
      leftovers_.push_back({strf("{}.", found.name), key.text(), key.next(), Level::kNested});
    } else {
      append(key.text(), key.next());
    }
  }
  const std::optional<bool> thinking = boolean_of(row.find("enable_thinking").value);
  if (thinking && object.find("enable_thinking").absent()) {
    row.take("enable_thinking");
    members += strf("{}\"enable_thinking\":{}", members.empty() ? "" : ",", *thinking);
  }
  if (!members.empty()) {
    chat_.template_args.written = "{" + members + "}";
    JsonTree tree;
    YETO_CHECK(!tree.parse(chat_.template_args.written),
               "arguments that were just written are JSON");
    append_sorted(tree.root(), chat_.template_args.sorted);
  }
  return true;
}

}  // namespace yeto::data
