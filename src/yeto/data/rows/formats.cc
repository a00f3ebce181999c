// SPDX-License-Identifier: Apache-2.0
// One function per row format, and what they are told apart by.
#include <algorithm>
#include <charconv>
#include <span>

#include "yeto/base/format.h"
#include "yeto/data/rows/normaliser.h"

namespace yeto::data {
namespace {

std::string joined_lines(std::string_view a, std::string_view b) {
  return strf("{}{}{}", a, a.empty() || b.empty() ? "" : "\\n", b);
}

template <class T>
bool whole_number(JsonValue value, T& out) {
  const std::string_view text = value.text();
  const char* const end = text.data() + text.size();
  return value.is(JsonKind::kNumber) && std::from_chars(text.data(), end, out).ptr == end;
}

}  // namespace

bool has_fields_of(RowFormat format, JsonValue row) {
  const auto has = [&](std::string_view name) { return !row.find(name).absent(); };
  switch (format) {
    case RowFormat::kOpenai:
      return has("messages");
    case RowFormat::kSharegpt:
      return has("conversations");
    case RowFormat::kAlpaca:
      return has("output") && (has("instruction") || has("input"));
    case RowFormat::kPromptCompletion:
      return has("prompt") && has("completion");
    case RowFormat::kText:
      return has("text");
    case RowFormat::kTokens:
      return has("input_ids");
    case RowFormat::kAuto:
      break;
  }
  return false;
}

bool is_preference(JsonValue row) {
  return !row.find("chosen").absent() && !row.find("rejected").absent();
}

bool Normaliser::refuse(Rule rule, std::string text) {
  out_.refusal = Refusal{rule, std::move(text)};
  return false;
}

Normalised Normaliser::run(JsonValue row, RowFormat format) {
  chat_ = {};
  made_.clear();
  out_ = {};
  if (is_preference(row) && !has_fields_of(format, row)) {
    refuse(Rule::kSchema, std::string(kNoPreferences));
  } else if (this->format(row, format) && out_.row.digest == Sha256{}) {
    out_.row.digest = sha256(as_bytes_view(out_.row.json));
  }
  return std::move(out_);
}

bool Normaliser::format(JsonValue row, RowFormat format) {
  switch (format) {
    case RowFormat::kOpenai:
      return openai(row);
    case RowFormat::kSharegpt:
      return sharegpt(row);
    case RowFormat::kAlpaca:
      return alpaca(row);
    case RowFormat::kPromptCompletion:
      return prompt_completion(row);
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

// Data sets for models that see keep their pictures beside the text, with a mark in it.
bool Normaliser::no_media(JsonValue row) {
  for (const std::string_view name : {"images", "audios", "videos"}) {
    const JsonValue list = row.find(name);
    if (list.is(JsonKind::kArray) && list.size() > 0) {
      return refuse(Rule::kMedia, strf("the row has `{}`, but only text is supported", name));
    }
  }
  return true;
}

bool Normaliser::openai(JsonValue row) {
  return no_media(row) && messages(row.find("messages"), "messages") && tools(row.find("tools")) &&
         finish_chat();
}

bool Normaliser::sharegpt(JsonValue row) {
  const JsonValue turns = row.find("conversations");
  if (!turns.is(JsonKind::kArray)) {
    return refuse(Rule::kSchema,
                  strf("`conversations` must be a list, it is {}", json_kind_name(turns.kind())));
  }
  std::string_view system;
  if (!no_media(row) || !optional_text(row, "system", system)) {
    return false;
  }
  if (!system.empty()) {
    add(Role::kSystem, system);
  }
  for (JsonValue item = turns.first(); item; item = item.next()) {
    if (!turn(item)) {
      return false;
    }
  }
  return tools(row.find("tools")) && finish_chat();
}

bool Normaliser::alpaca(JsonValue row) {
  std::string_view system;
  std::string_view instruction;
  std::string_view input;
  if (!optional_text(row, "system", system) || !optional_text(row, "instruction", instruction) ||
      !optional_text(row, "input", input)) {
    return false;
  }
  const JsonValue output = row.find("output");
  if (!output.is(JsonKind::kString) || (instruction.empty() && input.empty())) {
    return refuse(Rule::kSchema,
                  output.is(JsonKind::kString)
                      ? "`instruction` and `input` are both empty"
                      : strf("`output` must be a string, it is {}", json_kind_name(output.kind())));
  }
  if (!system.empty()) {
    add(Role::kSystem, system);
  }
  if (!history(row.find("history"))) {
    return false;
  }
  add(Role::kUser, keep(joined_lines(instruction, input)));
  add(Role::kAssistant, output.text());
  return finish_chat();
}

bool Normaliser::history(JsonValue pairs) {
  if (!pairs.absent() && !pairs.is(JsonKind::kArray)) {
    return refuse(Rule::kSchema, "`history` must be a list of pairs");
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

bool Normaliser::prompt_completion(JsonValue row) {
  const JsonValue prompt = row.find("prompt");
  const JsonValue completion = row.find("completion");
  if (prompt.is(JsonKind::kString) && completion.is(JsonKind::kString)) {
    if (is_blank(completion.text()) && !recipe_.keep_empty) {
      return refuse(Rule::kEmptyAnswer, "`completion` is empty");
    }
    out_.row.kind = RowKind::kCompletion;
    out_.row.json = strf(R"({{"completion":"{}","kind":"completion","prompt":"{}"}})",
                         completion.text(), prompt.text());
    if (recipe_.dedup == DedupBy::kPrompt) {
      out_.row.prompt_digest = sha256(as_bytes_view(prompt.text()));
    }
    return true;
  }
  if (!prompt.is(JsonKind::kArray) || !completion.is(JsonKind::kArray)) {
    return refuse(Rule::kSchema,
                  strf("`prompt` and `completion` must both be strings or both lists of messages, "
                       "they are {} and {}",
                       json_kind_name(prompt.kind()), json_kind_name(completion.kind())));
  }
  if (!messages(prompt, "prompt")) {
    return false;
  }
  const std::size_t context = chat_.messages.size();
  if (!messages(completion, "completion") || !tools(row.find("tools"))) {
    return false;
  }
  for (std::size_t i = 0; i < chat_.messages.size(); ++i) {
    Message& message = chat_.messages[i];
    message.train =
        i >= context && message.role == Role::kAssistant && message.train.value_or(true);
  }
  return finish_chat();
}

bool Normaliser::text(JsonValue row) {
  const JsonValue text = row.find("text");
  if (!text.is(JsonKind::kString)) {
    return refuse(Rule::kSchema,
                  strf("`text` must be a string, it is {}", json_kind_name(text.kind())));
  }
  if (is_blank(text.text()) && !recipe_.keep_empty) {
    return refuse(Rule::kEmptyAnswer, "`text` is empty");
  }
  out_.row.kind = RowKind::kText;
  out_.row.json = strf(R"({{"kind":"text","text":"{}"}})", text.text());
  if (recipe_.dedup == DedupBy::kPrompt) {  // it has no answer: equal prompts are equal rows
    out_.row.prompt_digest = sha256(as_bytes_view(out_.row.json));
  }
  return true;
}

// ---- token ids
// -----------------------------------------------------------------------------------

namespace {

std::string ids_text(const std::vector<std::uint32_t>& ids, std::size_t count) {
  std::string out = R"({"ids":[)";
  for (std::size_t i = 0; i < count; ++i) {
    char digits[16];
    const char* const end = std::to_chars(digits, digits + sizeof digits, ids[i]).ptr;
    out += i == 0 ? "" : ",";
    out += std::string_view(digits, static_cast<std::size_t>(end - digits));
  }
  return out + R"(],"kind":"tokens")";
}

// Tokens before the last stretch that is trained; all of them where nothing stands before it.
std::size_t prompt_tokens(std::span<const float> weights, std::size_t tokens) {
  std::size_t count = weights.size();
  for (const bool trained : {false, true}) {
    while (count > 0 && (weights[count - 1] > 0) == trained) {
      --count;
    }
  }
  return count > 0 ? count : tokens;
}

}  // namespace

bool Normaliser::tokens(JsonValue row) {
  const JsonValue list = row.find("input_ids");
  if (!list.is(JsonKind::kArray) || list.size() == 0) {
    return refuse(Rule::kSchema, "`input_ids` must be a list of token ids");
  }
  std::vector<std::uint32_t>& ids = out_.row.ids;
  ids.reserve(list.size());
  for (JsonValue item = list.first(); item; item = item.next()) {
    std::uint32_t id = 0;
    if (!whole_number(item, id)) {
      return refuse(Rule::kSchema, strf("`input_ids`[{}] is not a token id", ids.size()));
    }
    if (recipe_.vocabulary > 0 && id >= recipe_.vocabulary) {
      return refuse(Rule::kSchema,
                    strf("token id {} is outside the model's vocabulary of {} tokens", id,
                         recipe_.vocabulary));
    }
    ids.push_back(id);
  }
  if (!known_tokenizer(row) || !token_weights(row)) {
    return false;
  }
  out_.row.kind = RowKind::kTokens;
  out_.row.json = ids_text(ids, ids.size());
  const std::vector<float>& weights = out_.row.weights;
  for (std::size_t i = 0; i < weights.size(); ++i) {
    out_.row.json += strf("{}{}", i == 0 ? R"(,"weights":[)" : ",", weights[i]);
  }
  out_.row.json += weights.empty() ? "}" : "]}";
  if (recipe_.dedup == DedupBy::kPrompt) {
    out_.row.prompt_digest =
        sha256(as_bytes_view(ids_text(ids, prompt_tokens(weights, ids.size()))));
  }
  return true;
}

bool Normaliser::known_tokenizer(JsonValue row) {
  const JsonValue made_with = row.find("tokenizer_sha256");
  if (made_with.absent() || recipe_.tokenizer_sha256.empty() ||
      made_with.text() == recipe_.tokenizer_sha256) {
    return true;
  }
  return refuse(Rule::kSchema,
                strf("the ids come from a different tokenizer ({}) than the model's ({})",
                     made_with.text(), recipe_.tokenizer_sha256));
}

// Left empty where all are 1.
bool Normaliser::token_weights(JsonValue row) {
  const JsonValue labels = row.find("labels");
  const JsonValue given = row.find("loss_weights");
  const JsonValue list = labels.absent() ? given : labels;
  const std::vector<std::uint32_t>& ids = out_.row.ids;
  if (list.absent()) {
    return true;
  }
  if (!labels.absent() && !given.absent()) {
    return refuse(Rule::kSchema, "a row cannot have both `labels` and `loss_weights`");
  }
  if (!list.is(JsonKind::kArray) || list.size() != ids.size()) {
    return refuse(Rule::kSchema, strf("`{}` must be a list as long as `input_ids` ({})",
                                      labels.absent() ? "loss_weights" : "labels", ids.size()));
  }
  std::vector<float>& weights = out_.row.weights;
  weights.reserve(ids.size());
  for (JsonValue item = list.first(); item; item = item.next()) {
    const std::size_t at = weights.size();
    float weight = 0;
    std::int64_t label = 0;
    if (labels.absent()) {
      if (!whole_number(item, weight) || !(weight >= 0 && weight <= 1)) {
        return refuse(Rule::kSchema, strf("`loss_weights`[{}] is not a number from 0 to 1", at));
      }
    } else if (!whole_number(item, label) || (label != -100 && label != ids[at])) {
      return refuse(Rule::kSchema,
                    strf("`labels`[{}] is neither -100 nor the token id at that position", at));
    } else {
      weight = label == -100 ? 0.0F : 1.0F;
    }
    weights.push_back(weight == 0 ? 0.0F : weight);  // no −0
  }
  if (std::all_of(weights.begin(), weights.end(), [](float weight) { return weight == 1; })) {
    weights.clear();
  }
  return true;
}

}  // namespace yeto::data
