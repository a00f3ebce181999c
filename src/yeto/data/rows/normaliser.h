// SPDX-License-Identifier: Apache-2.0
// Normaliser: turns one parsed row of any format into a NormalRow, or says which rule it breaks.
// All texts in here are canonical JSON text without quotes (json_tree.h), so they are compared,
// joined and written without being decoded. Not thread-safe. Internal to this room.
#pragma once

#include <cstdint>
#include <deque>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "yeto/data/rows/json_tree.h"
#include "yeto/data/rows/recipe.h"
#include "yeto/data/rows/row.h"
#include "yeto/data/rows/rule_report.h"

namespace yeto::data {

enum class Role { kSystem, kDeveloper, kUser, kAssistant, kTool };
std::string_view role_name(Role role);

// A JSON object in two orders: as its writer had it, for templates, and sorted, for comparing.
struct TwoOrders {
  std::string written;
  std::string sorted;
};

struct ToolCall {
  std::string_view id;
  std::string_view name;
  TwoOrders arguments;
};

struct Message {
  Role role = Role::kUser;
  std::string_view content;
  std::string_view reasoning;
  std::string_view name;
  std::string_view tool_call_id;
  std::vector<ToolCall> calls;
  std::optional<bool> train;
};

struct Conversation {
  std::vector<Message> messages;
  TwoOrders tools;  // lists; empty: none
};

struct Refusal {
  Rule rule = Rule::kSchema;
  std::string text;
};

// What a row became. Without a refusal `row` is whole but for its place.
struct Normalised {
  NormalRow row;
  std::optional<Refusal> refusal;
};

class Normaliser {
 public:
  explicit Normaliser(const RowsRecipe& recipe) : recipe_(recipe) {}
  // `row` is an object; the format is not kAuto.
  Normalised run(JsonValue row, RowFormat format);

 private:
  // Each returns false after refuse().
  bool refuse(Rule rule, std::string text);
  bool format(JsonValue row, RowFormat format);
  bool openai(JsonValue row);
  bool sharegpt(JsonValue row);
  bool alpaca(JsonValue row);
  bool history(JsonValue pairs);
  bool prompt_completion(JsonValue row);
  bool text(JsonValue row);
  bool tokens(JsonValue row);
  bool token_weights(JsonValue row);
  bool known_tokenizer(JsonValue row);

  bool messages(JsonValue list, std::string_view name);
  bool message(JsonValue from);
  bool turn(JsonValue from);
  bool called_function(JsonValue value, Message& message);
  bool role(JsonValue name, Message& message);
  bool content(JsonValue value, Message& message);
  bool reasoning(JsonValue from, Message& message);
  bool train_switch(JsonValue from, Message& message);
  bool calls(JsonValue list, Message& message);
  bool call(JsonValue value, Message& message);
  bool arguments(JsonValue value, TwoOrders& out);
  bool tools(JsonValue value);
  bool tool(JsonValue entry, std::string& out);
  bool optional_text(JsonValue from, std::string_view name, std::string_view& out);
  bool no_media(JsonValue row);
  void add(Role role, std::string_view content);

  bool finish_chat();
  bool trained_turns();
  void cut_tail();
  std::string odd_order() const;

  // "message 3" for the message being read.
  std::string here() const;
  std::string_view keep(std::string text) { return made_.emplace_back(std::move(text)); }

  const RowsRecipe& recipe_;
  Conversation chat_;
  std::deque<std::string> made_;  // texts that stand nowhere in the row
  Normalised out_;
};

// The canonical text of what a row came to, and the one that templates get.
TwoOrders chat_text(const Conversation& chat);
// The chat without its last assistant message.
std::string prompt_text(const Conversation& chat);

// Whether the row has the fields of that format. `row` is an object.
bool has_fields_of(RowFormat format, JsonValue row);
bool is_preference(JsonValue row);
inline constexpr std::string_view kNoPreferences =
    "preference pairs (chosen, rejected) are not supported in supervised fine-tuning";

}  // namespace yeto::data
