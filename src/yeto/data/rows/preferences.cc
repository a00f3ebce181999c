// SPDX-License-Identifier: Apache-2.0
// Rows of preference tuning: an answer with a label, or a pair, which becomes two ordinary rows.
#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/data/rows/detect.h"
#include "yeto/data/rows/normaliser.h"

namespace yeto::data {
namespace {

constexpr std::string_view kNoPrompt =
    "the pair has no prompt, and its two sides do not start with the same one; name its column "
    "with --data-columns prompt=COLUMN";
constexpr std::string_view kSameAnswers =
    "the chosen and the rejected answer are the same, or are rated equally";

// pandas writes a message, or a list of them, into a CSV file as Python prints it.
bool is_python_message(std::string_view text) {
  const auto has = [&](std::string_view key) { return text.find(key) != std::string_view::npos; };
  return (text.starts_with("{'") || text.starts_with("[{'")) &&
         ((has("'role': ") && has("'content': ")) || (has("'from': ") && has("'value': ")));
}

bool same_message(const Message& a, const Message& b) {
  const auto text = [](const Message& message) {
    Conversation chat;
    chat.messages.emplace_back(message).train.reset();
    return chat_text(chat).written;
  };
  return text(a) == text(b);
}

void score_from(std::size_t first, std::vector<Message>& all) {
  for (std::size_t i = 0; i < all.size(); ++i) {
    all[i].train = i >= first && all[i].role == Role::kAssistant && all[i].train.value_or(true);
  }
}

// The bytes of the text that both begin with. As in TRL, a last space belongs to the answers.
std::size_t common_text(std::string_view a, std::string_view b) {
  auto size = static_cast<std::size_t>(std::ranges::mismatch(a, b).in1 - a.begin());
  while (size > 0 && size < a.size() && (static_cast<unsigned char>(a[size]) & 0xC0U) == 0x80U) {
    --size;
  }
  return size - (a.substr(0, size).ends_with(' ') ? 1 : 0);
}

}  // namespace

bool Normaliser::preference(Fields& row, RowFormat format) {
  if (format == RowFormat::kText || format == RowFormat::kTokens) {
    return refuse(Rule::kPreference,
                  strf("the format {} has no prompt and answer", format_name(format)));
  }
  if (recipe_.preference == Preference::kPairs || pair_format(row)) {
    return pair(row, format);
  }
  const Field label = row.take(field::kLabel);
  const std::optional<bool> good = boolean_of(label.value);
  if (!good) {
    return refuse(Rule::kPreference,
                  label.value.absent() ? "`label` is missing"
                                       : strf("`{}` must be true or false, or 1 or 0", label.name));
  }
  if (!labelled(row, format)) {
    return false;
  }
  out_.row.label = *good ? Label::kChosen : Label::kRejected;
  out_.row.digest = sha256(as_bytes_view(strf("{}{}", *good, out_.row.json)));
  return true;
}

// Beside the rows of SFT, an answer may have any form that it has in a pair.
bool Normaliser::labelled(Fields& row, RowFormat format) {
  const Names answer = format == RowFormat::kAlpaca ? field::kOutput : field::kCompletion;
  const JsonValue value = row.find(answer).value;
  const bool is_like_pair = has_messages(value) || is_request(value) ||
                            (format == RowFormat::kAlpaca && has_transcript_prompt(row));
  if (format == RowFormat::kOpenai || format == RowFormat::kSharegpt || !is_like_pair) {
    return this->format(row, format);
  }
  std::size_t context = std::string::npos;
  if (!media(row, listed_images_) || !pair_side(row, row.take(answer), context)) {
    return false;
  }
  if (context != std::string::npos) {
    score_from(context, chat_.messages);
  }
  return finish_chat();
}

bool Normaliser::pair(Fields& row, RowFormat format) {
  for (const Names rating : {"score_chosen rating_chosen", "score_rejected rating_rejected"}) {
    row.take(rating);  // The order of the answers already says it.
  }
  PairFields answers{row.take(field::kChosen), row.take(field::kRejected)};
  // In ms-swift's pairs the chosen answer is the row's own.
  const bool own = answers[0].value.absent() && has_name(field::kOwnRejected, answers[1].name);
  if (own) {
    answers[0] =
        row.find(field::kMessages).value ? row.find(field::kMessages) : row.take(field::kOutput);
  }
  for (const Field& answer : answers) {
    if (answer.value.absent()) {
      return refuse(Rule::kPreference, strf("`{}` is missing", answer.name));
    }
  }
  const auto is_text = [&](const Field& found) {
    if (is_request(found.value)) {
      return false;
    }
    return found.value.absent() || (scalar_text(found.value) && !has_messages(found.value));
  };
  if (!media(row, listed_images_)) {
    return false;
  }
  const auto starts_with_turn = [](const Field& found) {
    return found.value.text().starts_with(canonical_text(kHumanTurn));
  };
  const bool is_transcript = gets_template() && (starts_with_turn(answers[0]) ||
                                                 starts_with_turn(row.find(field::kPrompt)));
  const bool plain = listed_images_.empty() && format == RowFormat::kPromptCompletion &&
                     !is_transcript && is_text(row.find(field::kPrompt)) &&
                     std::ranges::all_of(answers, is_text);
  if (plain ? !text_pair(row, answers) : !chat_pair(row, answers)) {
    return false;
  }
  NormalRow& rejected = out_.row.partner.front();
  if (rejected.json == out_.row.json) {
    return refuse(Rule::kEqualAnswers, std::string(kSameAnswers));
  }
  out_.row.label = Label::kChosen;
  rejected.label = Label::kRejected;
  out_.row.digest = sha256(as_bytes_view(out_.row.json + rejected.json));
  return true;
}

// Calls `finish` for the rejected side and then for the chosen one, which keeps the other.
bool Normaliser::both_sides(const PairFields& answers,
                            const std::function<bool(std::size_t)>& finish) {
  std::vector<NormalRow> partner;
  for (const std::size_t side : {1U, 0U}) {
    if (!finish(side)) {
      if (out_.refusal && !out_.refusal->text.starts_with('`')) {
        out_.refusal->text.insert(0, strf("with `{}`: ", answers[side].name));
      }
      return false;
    }
    if (side == 1) {
      partner.push_back(std::exchange(out_.row, {}));
    }
  }
  for (std::string NormalRow::* remark : {&NormalRow::tail, &NormalRow::odd_order}) {
    if ((out_.row.*remark).empty()) {
      out_.row.*remark = partner.front().*remark;
    }
  }
  out_.row.partner = std::move(partner);
  return true;
}

bool Normaliser::text_pair(Fields& row, const PairFields& answers) {
  const Field prompt = row.take(field::kPrompt);
  NamedText before{prompt.name, scalar_text(prompt.value).value_or("")};
  std::array texts{scalar_text(answers[0].value).value_or(""),
                   scalar_text(answers[1].value).value_or("")};
  if (prompt.value.absent() && texts[0] != texts[1]) {
    const std::array whole{plain_text(texts[0]), plain_text(texts[1])};
    const std::size_t size = common_text(whole[0], whole[1]);
    // Among rows with a prompt, this one has lost its own.
    const bool lacks_prompt = prompt.value || (gets_template() && !recipe_.prompt_format);
    if (size == 0 || (lacks_prompt && !recipe_.has_settled_fields)) {
      return refuse(Rule::kPreference, std::string(kNoPrompt));
    }
    before.text = keep(canonical_text(whole[0].substr(0, size)));
    for (std::string_view& text : texts) {
      text.remove_prefix(before.text.size());
    }
  }
  const Fields unread = row;
  return both_sides(answers, [&](std::size_t side) {
    row = unread;
    return gets_template() && !prompt.value.absent()
               ? finish_question(row, before.text, texts[side])
               : finish_completion(before, {answers[side].name, texts[side]});
  });
}

bool Normaliser::chat_pair(Fields& row, const PairFields& answers) {
  std::array<Conversation, 2> chats;
  std::size_t context = std::string::npos;
  const Fields unread = row;
  // In ms-swift, a list of rejected messages replaces all that follows the last user message.
  const bool replaces_tool_calls =
      answers[0].name == row.find(field::kMessages).name && has_messages(answers[1].value);
  for (std::size_t side = 0; side < chats.size(); ++side) {
    row = unread;
    if (!pair_side(row, answers[side], context, replaces_tool_calls)) {
      return false;
    }
    chats[side] = std::exchange(chat_, {});
  }
  if (chats[0].tools.sorted != chats[1].tools.sorted) {
    return refuse(Rule::kPreference, "the two sides have different tools");
  }
  chats[1].tools = chats[0].tools;  // Their keys may be in another order.
  const std::vector<Message>& chosen = chats[0].messages;
  const auto [left, right] = std::ranges::mismatch(chosen, chats[1].messages, same_message);
  if (left == chosen.end() && right == chats[1].messages.end()) {
    return refuse(Rule::kEqualAnswers, std::string(kSameAnswers));
  }
  context = std::min(context, static_cast<std::size_t>(left - chosen.begin()));
  if (context == 0) {
    return refuse(Rule::kPreference, std::string(kNoPrompt));
  }
  return both_sides(answers, [&](std::size_t side) {
    chat_ = std::move(chats[side]);
    std::vector<Message>& all = chat_.messages;
    if (context == all.size() || all[context].role != Role::kAssistant) {
      return refuse(Rule::kPreference,
                    "no assistant message follows the messages that both sides start with");
    }
    score_from(context, all);
    return finish_chat();
  });
}

bool Normaliser::is_one_message(JsonValue value) {
  const JsonValue object = value.text().starts_with('{') ? cell(value) : value;
  return (object.find("from") && object.find("value")) ||
         (object.find("role") && (object.find("content") || object.find("tool_calls")));
}

// One message or a list, also as the text of a table's cell.
bool Normaliser::has_messages(JsonValue value) {
  return is_message_list(value) || is_one_message(value) || is_python_message(value.text()) ||
         (value.text().starts_with('[') && is_one_message(cell(value).first()));
}

// An object with `messages` and perhaps `tools`, as OpenAI writes it, or its JSON text.
bool Normaliser::is_request(JsonValue value) {
  if (value.is(JsonKind::kString) && value.text().find("messages") == std::string_view::npos) {
    return false;  // Most texts need not be parsed.
  }
  return is_one_message(cell(value).find("messages").first());
}

bool Normaliser::request(const Field& found) {
  Fields inner = open(cell(found.value), Level::kNested);
  inner.take("parallel_tool_calls");
  if (!messages(inner.take("messages"), RowFormat::kOpenai) || !tools(inner.take("tools"))) {
    return false;
  }
  close(inner, strf("{}.", found.name));
  return true;
}

bool Normaliser::has_transcript_prompt(const Fields& row) const {
  return row.find(field::kInstruction).value.text().starts_with(canonical_text(kHumanTurn));
}

// `text` is plain, and starts with a human turn.
void Normaliser::add_transcript(std::string_view text) {
  for (bool human = true; !text.empty(); human = !human) {
    text.remove_prefix((human ? kHumanTurn : kAssistantTurn).size());
    text.remove_prefix(text.starts_with(' ') ? 1 : 0);
    const std::string_view said = text.substr(0, text.find(human ? kAssistantTurn : kHumanTurn));
    add(human ? Role::kUser : Role::kAssistant, keep(canonical_text(said)));
    text.remove_prefix(said.size());
  }
}

void Normaliser::add_transcript_prompt(std::string_view text) {
  add_transcript(plain_text(text));
  if (const Message& last = chat_.messages.back();
      last.role == Role::kAssistant && is_blank(last.content)) {
    chat_.messages.pop_back();  // The turn that the answer fills.
  }
}

// Reads the prompt and one answer. Sets `context` to the prompt's messages, unless the answer is a
// conversation.
bool Normaliser::pair_side(Fields& row, const Field& answer, std::size_t& context,
                           bool replaces_tool_calls) {
  std::vector<Message>& all = chat_.messages;
  path_ = strf("{}.", answer.name);
  if (has_messages(answer.value)) {
    if (is_one_message(answer.value) ? !message(cell(answer.value), RowFormat::kSharegpt)
                                     : !messages(answer, RowFormat::kSharegpt)) {
      return false;
    }
  } else if (is_request(answer.value)) {
    if (!request(answer)) {
      return false;
    }
  } else if (answer.value.text().starts_with(canonical_text(kHumanTurn))) {
    add_transcript(plain_text(answer.value.text()));
  } else if (const std::optional<std::string_view> text = scalar_text(answer.value)) {
    const bool has_separator = text->starts_with(' ') && has_transcript_prompt(row);
    add(Role::kAssistant, text->substr(has_separator ? 1 : 0));
  } else {
    return refuse_type(answer, "a string, a message or a list of messages");
  }
  const std::vector<Message> reply = std::exchange(all, {});
  const bool whole = !reply.empty() && reply.front().role != Role::kAssistant;
  if (!pair_prompt(row, whole)) {
    return false;
  }
  while (replaces_tool_calls && !whole && !all.empty() &&
         (all.back().role == Role::kAssistant || all.back().role == Role::kTool)) {
    all.pop_back();
  }
  if (whole && !all.empty()) {  // The answer may repeat the prompt, or all but its system message.
    const bool keeps = all.front().role == Role::kSystem && reply.front().role != Role::kSystem;
    const auto first = all.begin() + (keeps ? 1 : 0);
    if (first != all.end() && same_message(*first, reply.front())) {
      all.erase(first, all.end());
    }
  }
  if (!whole && all.empty() && reply.size() <= 1) {
    return refuse(Rule::kPreference, std::string(kNoPrompt));
  }
  const bool has_prompt = !whole && !all.empty();
  all.insert(all.end(), reply.begin(), reply.end());
  if (!system(row, false)) {
    return false;
  }
  context = has_prompt ? all.size() - reply.size() : context;
  return !chat_.tools.written.empty() ? template_args(row) : chat_options(row);
}

// With `lists_only` a prompt that is not messages stays unused, as the answers have their own.
bool Normaliser::pair_prompt(Fields& row, bool lists_only) {
  if (is_request(row.find(field::kInput).value)) {
    return request(row.take(field::kInput));
  }
  if (is_request(row.find(field::kPrompt).value)) {
    return request(row.take(field::kPrompt));
  }
  for (const Names names :
       {field::kInstruction, field::kMessages, field::kConversations, field::kInput}) {
    const JsonValue list = row.find(names).value;
    if (lists_only ? is_one_message(cell(list).first()) : has_messages(list)) {
      if (!messages(row.take(names), RowFormat::kSharegpt)) {
        return false;
      }
      std::vector<Message>& all = chat_.messages;
      if ((names == field::kMessages || names == field::kConversations) && !all.empty() &&
          all.back().role == Role::kAssistant) {
        all.pop_back();  // The row's own answer, which those of the pair replace.
      }
      return true;
    }
  }
  if (lists_only ||
      (row.find(field::kInstruction).value.absent() && row.find(field::kInput).value.absent())) {
    return true;
  }
  if (has_transcript_prompt(row)) {
    add_transcript_prompt(row.take(field::kInstruction).value.text());
    return true;
  }
  const Field instruction = row.take(field::kInstruction);
  return question(row, {instruction, row.take(field::kInput)});
}

}  // namespace yeto::data
