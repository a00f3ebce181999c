// SPDX-License-Identifier: Apache-2.0
// Messages, tool calls and tools: the parts of rows that several formats share.
#include <algorithm>
#include <cctype>

#include "yeto/base/format.h"
#include "yeto/data/rows/normaliser.h"

namespace yeto::data {
namespace {

constexpr std::pair<std::string_view, Role> kRoles[] = {
    {"system", Role::kSystem},       {"developer", Role::kDeveloper}, {"user", Role::kUser},
    {"assistant", Role::kAssistant}, {"tool", Role::kTool},           {"function", Role::kTool},
};
// Names that only `conversations` use.
constexpr std::pair<std::string_view, Role> kTurnRoles[] = {
    {"human", Role::kUser},       {"gpt", Role::kAssistant},
    {"model", Role::kAssistant},  {"function_call", Role::kAssistant},
    {"observation", Role::kTool},
};
constexpr std::string_view kNoParameters = R"({"type":"object","properties":{}})";

std::string trimmed_lower(std::string_view canonical) {
  constexpr std::string_view kBlanks = " \t\r\n";
  const std::string text = plain_text(canonical);
  const std::size_t begin = std::min(text.find_first_not_of(kBlanks), text.size());
  std::string out = text.substr(begin, text.find_last_not_of(kBlanks) + 1 - begin);
  std::transform(out.begin(), out.end(), out.begin(), [](char c) {
    return c >= 'A' && c <= 'Z' ? static_cast<char>(c - 'A' + 'a') : c;
  });
  return out;
}

// An object's text, taken out of the strings it may be written into.
struct Unwrapped {
  JsonTree tree;
  std::string text;
  // The value itself, or what its text says. Missing if the text is no JSON.
  JsonValue open(JsonValue value) {
    if (!value.is(JsonKind::kString)) {
      return value;
    }
    text = plain_text(value.text());
    return tree.parse(text) ? JsonValue() : tree.root();
  }
};

}  // namespace

std::string_view role_name(Role role) { return kRoles[static_cast<std::size_t>(role)].first; }

std::string Normaliser::here() const { return strf("message {}", chat_.messages.size() + 1); }

void Normaliser::add(Role role, std::string_view content) {
  Message message;
  message.role = role;
  message.content = content;
  chat_.messages.push_back(std::move(message));
}

bool Normaliser::messages(JsonValue list, std::string_view name) {
  if (!list.is(JsonKind::kArray)) {
    return refuse(Rule::kSchema, strf("`{}` must be a list of messages, it is {}", name,
                                      json_kind_name(list.kind())));
  }
  for (JsonValue item = list.first(); item; item = item.next()) {
    if (!message(item)) {
      return false;
    }
  }
  return true;
}

bool Normaliser::message(JsonValue from) {
  if (!from.is(JsonKind::kObject)) {
    return refuse(Rule::kSchema,
                  strf("{} must be an object, it is {}", here(), json_kind_name(from.kind())));
  }
  Message message;
  if (!role(from.find("role"), message) || !content(from.find("content"), message) ||
      !reasoning(from, message) || !optional_text(from, "name", message.name) ||
      !optional_text(from, "tool_call_id", message.tool_call_id) ||
      !calls(from.find("tool_calls"), message) || !train_switch(from, message)) {
    return false;
  }
  // The form that calls had before there could be several.
  const JsonValue single = from.find("function_call");
  if (!single.absent() && !call(single, message)) {
    return false;
  }
  chat_.messages.push_back(std::move(message));
  return true;
}

bool Normaliser::role(JsonValue name, Message& message) {
  if (!name.is(JsonKind::kString)) {
    return refuse(Rule::kSchema, strf("{} has no string `role`", here()));
  }
  const std::string wanted = trimmed_lower(name.text());
  for (const auto& [known, role] : kRoles) {
    if (known == wanted) {
      message.role = role;
      return true;
    }
  }
  return refuse(Rule::kRole, strf("{} has the unknown role \"{}\"", here(), name.text()));
}

bool Normaliser::content(JsonValue value, Message& message) {
  if (value.absent() || value.is(JsonKind::kString)) {
    message.content = value.text();
    return true;
  }
  if (!value.is(JsonKind::kArray)) {
    return refuse(Rule::kSchema, strf("{}: `content` must be a string, it is {}", here(),
                                      json_kind_name(value.kind())));
  }
  std::string all;
  for (JsonValue part = value.first(); part; part = part.next()) {
    const JsonValue type = part.find("type");
    const JsonValue text = part.find("text");
    if (type.is(JsonKind::kString) && type.text() != "text") {
      return refuse(Rule::kMedia,
                    strf("{} has a content part of type \"{}\", but only text is supported", here(),
                         type.text()));
    }
    if (!text.is(JsonKind::kString)) {
      return refuse(Rule::kSchema, strf("{} has a content part without `text`", here()));
    }
    all += text.text();
  }
  message.content = value.size() == 1 ? value.first().find("text").text() : keep(std::move(all));
  return true;
}

bool Normaliser::reasoning(JsonValue from, Message& message) {
  for (const std::string_view name : {"reasoning_content", "reasoning", "thinking"}) {
    if (!optional_text(from, name, message.reasoning)) {
      return false;
    }
    if (!message.reasoning.empty()) {
      break;
    }
  }
  return true;
}

bool Normaliser::optional_text(JsonValue from, std::string_view name, std::string_view& out) {
  const JsonValue value = from.find(name);
  if (!value.absent() && !value.is(JsonKind::kString)) {
    return refuse(Rule::kSchema, strf("{}: `{}` must be a string, it is {}", here(), name,
                                      json_kind_name(value.kind())));
  }
  out = value.text();
  return true;
}

bool Normaliser::train_switch(JsonValue from, Message& message) {
  const JsonValue train = from.find("train");
  if (!train.absent()) {
    if (!train.is(JsonKind::kTrue) && !train.is(JsonKind::kFalse)) {
      return refuse(Rule::kSchema, strf("{}: `train` must be true or false", here()));
    }
    message.train = train.is(JsonKind::kTrue);
    return true;
  }
  const JsonValue weight = from.find("weight");
  if (!weight.absent()) {
    const std::string_view text = weight.text();
    const bool one = text == "1" || text == "1.0";
    if (!weight.is(JsonKind::kNumber) || (!one && text != "0" && text != "0.0")) {
      return refuse(Rule::kSchema, strf("{}: `weight` must be 0 or 1", here()));
    }
    message.train = one;
  }
  return true;
}

// ---- tools
// ---------------------------------------------------------------------------------------

bool Normaliser::calls(JsonValue list, Message& message) {
  if (list.absent()) {
    return true;
  }
  if (!list.is(JsonKind::kArray)) {
    return refuse(Rule::kToolShape, strf("{}: `tool_calls` must be a list, it is {}", here(),
                                         json_kind_name(list.kind())));
  }
  for (JsonValue item = list.first(); item; item = item.next()) {
    if (!call(item, message)) {
      return false;
    }
  }
  return true;
}

bool Normaliser::call(JsonValue value, Message& message) {
  const JsonValue inner = value.find("function");
  const JsonValue function = inner.is(JsonKind::kObject) ? inner : value;
  const JsonValue name = function.find("name");
  if (!name.is(JsonKind::kString) || name.text().empty()) {
    return refuse(Rule::kToolShape, strf("{} has a tool call without a name", here()));
  }
  ToolCall call;
  call.name = name.text();
  if (!arguments(function.find("arguments"), call.arguments) ||
      !optional_text(value, "id", call.id)) {
    return false;
  }
  message.calls.push_back(std::move(call));
  return true;
}

// Some writers encode the arguments into a string, some twice; templates get one object.
bool Normaliser::arguments(JsonValue value, TwoOrders& out) {
  Unwrapped once;
  Unwrapped twice;
  if (value.absent() || (value.is(JsonKind::kString) && is_blank(value.text()))) {
    out = {"{}", "{}"};
    return true;
  }
  const JsonValue object = twice.open(once.open(value));
  if (!object.is(JsonKind::kObject)) {
    return refuse(Rule::kToolShape,
                  strf("{}: the arguments of a tool call are not a JSON object", here()));
  }
  append_as_written(object, out.written);
  append_sorted(object, out.sorted);
  return true;
}

bool Normaliser::tools(JsonValue value) {
  Unwrapped opened;
  if (value.absent() || (value.is(JsonKind::kString) && is_blank(value.text()))) {
    return true;
  }
  const JsonValue list = opened.open(value);
  if (!list.is(JsonKind::kArray)) {
    return refuse(Rule::kToolShape, "`tools` must be a list, or a string that holds one as JSON");
  }
  if (list.size() == 0) {
    return true;
  }
  std::string& written = chat_.tools.written;
  for (JsonValue entry = list.first(); entry; entry = entry.next()) {
    written += written.empty() ? '[' : ',';
    if (!tool(entry, written)) {
      return false;
    }
  }
  written += ']';
  JsonTree again;
  YETO_CHECK(!again.parse(written), "a list of tools that was just written is JSON");
  append_sorted(again.root(), chat_.tools.sorted);
  return true;
}

// In the form {"type":"function","function":{…}}, whichever of the two the entry had.
bool Normaliser::tool(JsonValue entry, std::string& out) {
  const JsonValue inner = entry.find("function");
  const JsonValue function = inner.is(JsonKind::kObject) ? inner : entry;
  const JsonValue name = function.find("name");
  if (!name.is(JsonKind::kString) || name.text().empty()) {
    return refuse(Rule::kToolShape, "`tools` has a tool without a name");
  }
  out += R"({"type":"function","function":{)";
  for (JsonValue key = function.first(); key; key = key.next().next()) {
    const bool envelope = !inner && key.text() == "type";
    if (envelope || (key.text() == "parameters" && key.next().absent())) {
      continue;
    }
    out += strf("\"{}\":", key.text());
    append_as_written(key.next(), out);
    out += ',';
  }
  if (function.find("parameters").absent()) {
    out += strf("\"parameters\":{},", kNoParameters);
  }
  out.back() = '}';
  out += '}';
  return true;
}

// ---- turns of `conversations`
// --------------------------------------------------------------------

bool Normaliser::turn(JsonValue from) {
  const JsonValue who = from.find("from");
  if (!who && from.find("role")) {
    return message(from);  // many data sets call their messages so
  }
  if (!who.is(JsonKind::kString)) {
    return refuse(Rule::kSchema, strf("{} has no string `from`", here()));
  }
  Message message;
  const std::string name = trimmed_lower(who.text());
  const auto* const known = std::find_if(std::begin(kTurnRoles), std::end(kTurnRoles),
                                         [&](const auto& entry) { return entry.first == name; });
  if (known != std::end(kTurnRoles)) {
    message.role = known->second;
  } else if (!role(who, message)) {
    return false;
  }
  if (!train_switch(from, message)) {
    return false;
  }
  const JsonValue value = from.find("value");
  if (name == "function_call" ? !called_function(value, message) : !content(value, message)) {
    return false;
  }
  chat_.messages.push_back(std::move(message));
  return true;
}

// One call or a list of them, as JSON or as a string that holds it.
bool Normaliser::called_function(JsonValue value, Message& message) {
  Unwrapped opened;
  const JsonValue made = opened.open(value);
  const std::size_t before = message.calls.size();
  if (made.is(JsonKind::kArray) ? !calls(made, message) : !call(made, message)) {
    return false;
  }
  for (std::size_t i = before; i < message.calls.size(); ++i) {  // `opened` ends here
    message.calls[i].name = keep(std::string(message.calls[i].name));
    message.calls[i].id = keep(std::string(message.calls[i].id));
  }
  return true;
}

}  // namespace yeto::data
