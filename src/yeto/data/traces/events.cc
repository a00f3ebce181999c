// SPDX-License-Identifier: Apache-2.0
// Events: session logs of Codex (each line a wrapper of type response_item, event_msg, … around a
// payload; in old logs the payload alone), and lists of events of other programs.
#include <algorithm>
#include <charconv>

#include "yeto/data/traces/trace_reader.h"

namespace yeto::data {

enum class TraceReader::Kind {
  kOther,
  kMessage,  // its role says whose
  kUser,
  kAnswer,
  kSystem,
  kReasoning,
  kCall,
  kResult,
  kUndo,
  kFailed,
  kDone,
};

namespace {

// How texts begin that a program writes in the user's name: surroundings, rules, notices.
constexpr std::string_view kMachineTexts[] = {
    "<environment_context>",
    "<user_instructions>",
    "# AGENTS.md instructions",
    "<turn_aborted>",
    "<user_shell_command>",
    "<subagent_notification>",
    "<skill>",
    "<codex_internal_context",
    "<goal_context>",
    "<recommended_plugins>",
    "<hook_prompt",
    "<permissions instructions>",
    "<collaboration_mode>",
    "<personality_spec>",
    "<model_switch>",
};

bool is_machine_text(std::string_view text) {
  text.remove_prefix(std::min(text.find_first_not_of(' '), text.size()));
  return std::any_of(std::begin(kMachineTexts), std::end(kMachineTexts),
                     [&](std::string_view begin) { return text.starts_with(begin); });
}

// Marks around a picture, which is left out.
bool is_picture_mark(std::string_view text) {
  return text.starts_with("<image") || text.starts_with("</image");
}

// "user.message" and "User-Message" are "user_message".
std::string type_of(JsonValue value) {
  std::string out = text_of(value, {"type", "kind", "event", "role", "source"});
  for (char& c : out) {
    c = c >= 'A' && c <= 'Z' ? static_cast<char>(c | 0x20) : c == '.' || c == '-' ? '_' : c;
  }
  return out;
}

JsonValue content_of(JsonValue value) {
  return first_of(value, {"content", "message", "text", "thinking", "prompt"});
}

// The text of a JSON object that stands in the row as a string. What is no object becomes the one
// field of an object: patches and scripts are given to their tools as bare text.
std::string arguments_text(JsonValue value) {
  if (value.absent()) {
    return "{}";
  }
  std::string written;
  if (value.is(JsonKind::kString)) {
    const std::string plain = plain_text(value.text());
    JsonTree tree;
    if (!tree.parse(plain) && tree.root().is(JsonKind::kObject)) {
      return std::string(value.text());
    }
  }
  append_as_written(value, written);
  return canonical_text(value.is(JsonKind::kObject) ? written : "{\"input\":" + written + "}");
}

std::string qualified_name(const std::string& space, const std::string& name) {
  const bool separated = space.empty() || space.ends_with('_') || name.starts_with('_');
  return name.empty() ? name : space + (separated ? "" : "__") + name;
}

void append_declared(JsonValue tool, const std::string& space, std::vector<DeclaredTool>& out) {
  const JsonValue body = tool_body(tool);
  const std::string own_name = text_of(body, {"name"});
  if (const JsonValue members = body.find("tools"); members.is(JsonKind::kArray)) {
    for (JsonValue member = members.first(); member; member = member.next()) {
      append_declared(member, own_name, out);
    }
    return;
  }
  const std::string name =
      qualified_name(space.empty() ? text_of(body, {"namespace"}) : space, own_name);
  if (name.empty()) {
    return;
  }
  std::string json = R"({"type":"function","function":{"name":")" + name + R"(","description":")" +
                     text_of(body, {"description"}) + R"(","parameters":)";
  if (const JsonValue schema = tool_parameters(body); schema.is(JsonKind::kObject)) {
    append_as_written(schema, json);
  } else if (type_of(tool) == "custom") {  // takes free text, which arguments_text() wraps
    json += R"({"type":"object","properties":{"input":{"type":"string"}},"required":["input"]})";
  } else {
    json += R"({"type":"object","properties":{}})";
  }
  out.push_back({name, json + "}}"});
}

std::string value_as_string(JsonValue value) {
  std::string written;
  append_as_written(value, written);
  return canonical_text(written);
}

bool is_media_part(JsonValue part) {
  const std::string type = text_of(part, {"type"});
  return type.find("image") != std::string::npos || type.ends_with("audio") || type == "document" ||
         type == "input_file" || type == "encrypted_content";
}

}  // namespace

JsonValue first_of(JsonValue object, std::initializer_list<std::string_view> names) {
  for (const std::string_view name : names) {
    if (const JsonValue found = object.find(name); !found.absent()) {
      return found;
    }
  }
  return {};
}

std::string text_of(JsonValue object, std::initializer_list<std::string_view> names) {
  for (const std::string_view name : names) {
    if (const JsonValue found = object.find(name); found.is(JsonKind::kString)) {
      return std::string(found.text());
    }
  }
  return {};
}

JsonValue tool_body(JsonValue tool) {
  const JsonValue inner = first_of(tool, {"function", "custom"});
  return inner.is(JsonKind::kObject) ? inner : tool;
}

JsonValue tool_parameters(JsonValue body) {
  return first_of(body, {"parameters", "input_schema", "inputSchema"});
}

std::vector<DeclaredTool> declared_tools(JsonValue list) {
  std::vector<DeclaredTool> out;
  for (JsonValue tool = list.is(JsonKind::kArray) ? list.first() : JsonValue(); tool;
       tool = tool.next()) {
    append_declared(tool, "", out);
  }
  return out;
}

TraceReader::Kind TraceReader::kind_of(std::string_view type) {
  struct Row {
    std::string_view type;
    Kind kind;
  };
  static constexpr Row kKinds[] = {
      {"message", Kind::kMessage},
      {"user", Kind::kUser},
      {"user_message", Kind::kUser},
      {"human", Kind::kUser},
      {"assistant", Kind::kAnswer},
      {"assistant_message", Kind::kAnswer},
      {"agent_message", Kind::kAnswer},
      {"agent", Kind::kAnswer},
      {"model", Kind::kAnswer},
      {"system", Kind::kSystem},
      {"system_message", Kind::kSystem},
      {"developer", Kind::kSystem},
      {"reasoning", Kind::kReasoning},
      {"agent_reasoning", Kind::kReasoning},
      {"agent_reasoning_raw_content", Kind::kReasoning},
      {"thinking", Kind::kReasoning},
      {"redacted_thinking", Kind::kReasoning},
      {"function_call", Kind::kCall},
      {"custom_tool_call", Kind::kCall},
      {"local_shell_call", Kind::kCall},
      {"tool_call", Kind::kCall},
      {"tool_use", Kind::kCall},
      {"tool_invocation", Kind::kCall},
      {"function_call_output", Kind::kResult},
      {"custom_tool_call_output", Kind::kResult},
      {"local_shell_call_output", Kind::kResult},
      {"tool_result", Kind::kResult},
      {"tool_output", Kind::kResult},
      {"tool", Kind::kResult},
      {"function", Kind::kResult},
      {"thread_rolled_back", Kind::kUndo},
      {"turn_aborted", Kind::kFailed},
      {"error", Kind::kFailed},
      {"task_complete", Kind::kDone},
      {"turn_complete", Kind::kDone},
  };
  const auto* const found = std::find_if(std::begin(kKinds), std::end(kKinds),
                                         [&](const Row& row) { return row.type == type; });
  return found == std::end(kKinds) ? Kind::kOther : found->kind;
}

void TraceReader::event(JsonValue event) {
  const std::string type = type_of(event);
  const JsonValue payload = first_of(event, {"payload", "data", "msg"});
  const bool wrapped = payload.is(JsonKind::kObject);
  if (type == "session_meta") {
    session(payload);
  } else if (type.empty() && event.find("id") && event.find("instructions")) {
    session(event);  // the first line of an old log
  } else if (type == "turn_context") {
    turn_settings(payload);
  } else if (type == "compacted") {
    ++counts_.noted["compacted"];
  } else if (type == "response_item") {
    const std::string inner = type_of(payload);
    if (inner == "agent_message") {  // what another agent wrote to this one
      say(Said::kContext, content_of(payload));
    } else if (kind_of(inner) == Kind::kOther) {
      ++counts_.noted["other-item"];
    } else {
      item(payload, inner);
    }
  } else if (type == "event_msg" || event.find("msg").is(JsonKind::kObject)) {
    echo_ = true;
    item(payload, type_of(payload));
    echo_ = false;
  } else {
    item(wrapped ? payload : event, type);
  }
}

// A forked session begins with the heads of those it came from; the first is its own.
void TraceReader::session(JsonValue meta) {
  const std::string id = text_of(meta, {"id", "session_id"});
  if (log_.id.empty()) {
    log_.id = id;
  }
  const JsonValue spawn = meta.find("source").find("subagent").find("thread_spawn");
  link({log_.id, id});
  link({id, text_of(meta, {"forked_from_id", "parent_thread_id"})});
  link({id, text_of(spawn, {"parent_thread_id"})});
  if (!std::exchange(has_session_, true)) {
    add_instructions(meta.find("base_instructions"));
    add_instructions(meta.find("instructions"));
  }
  about(meta);
}

void TraceReader::link(SessionLink link) {
  const bool repeated = !log_.links.empty() && log_.links.back() == link;
  if (!link.parent.empty() && link.parent != link.child && !repeated) {
    log_.links.push_back(std::move(link));
  }
}

// Every turn repeats the instructions. The model learns of a change from a message.
void TraceReader::turn_settings(JsonValue settings) {
  log_.model = text_of(settings, {"model"});
  if (!std::exchange(has_turn_settings_, true)) {
    for (const char* name : {"base_instructions", "developer_instructions", "user_instructions"}) {
      add_instructions(settings.find(name));
    }
  }
}

void TraceReader::add_instructions(JsonValue value) {
  const JsonValue text = value.is(JsonKind::kObject) ? value.find("text") : value;
  if (text.is(JsonKind::kString) && !is_blank(text.text())) {
    log_.instructions.emplace_back(text.text());
  }
}

void TraceReader::about(JsonValue root) {
  if (log_.id.empty()) {
    log_.id = text_of(root, {"session_id", "id"});
  }
  if (log_.model.empty()) {
    log_.model = text_of(root, {"model", "model_name"});
  }
  if (log_.declared.empty()) {
    log_.declared = declared_tools(first_of(root, {"tools", "dynamic_tools"}));
  }
  const JsonValue success = root.find("success");
  if (success.is(JsonKind::kTrue) || success.is(JsonKind::kFalse)) {
    log_.success = success.is(JsonKind::kTrue);
  }
}

void TraceReader::item(JsonValue body, std::string_view type) {
  Kind kind = kind_of(type);
  if (kind == Kind::kMessage) {
    kind = kind_of(text_of(body, {"role"}));
  }
  switch (kind) {
    case Kind::kUser:
      log_.broken_off = false;
      train_ = true;
      say(Said::kUser, content_of(body));
      break;
    case Kind::kAnswer:
      if (const JsonValue thought = first_of(body, {"reasoning_content", "reasoning"}); thought) {
        say(Said::kReasoning, thought);
      }
      say(Said::kAnswer, content_of(body));
      calls(first_of(body, {"tool_calls", "toolRequests"}));
      break;
    case Kind::kSystem:
      say(Said::kSystem, content_of(body));
      break;
    case Kind::kReasoning:
      reasoning(body);
      break;
    case Kind::kCall:
      call(body);
      break;
    case Kind::kResult:
      result(body);
      break;
    case Kind::kUndo: {
      const std::string_view turns = body.find("num_turns").text();
      TraceItem undo{.said = Said::kUndo};
      std::from_chars(turns.data(), turns.data() + turns.size(), undo.turns);
      add(std::move(undo));
      log_.broken_off = false;  // that turn is gone
      break;
    }
    case Kind::kFailed:
    case Kind::kDone:
      log_.broken_off = kind == Kind::kFailed;
      break;
    case Kind::kMessage:
    case Kind::kOther:
      break;
  }
}

void TraceReader::say(Said said, JsonValue content) {
  if (content.is(JsonKind::kObject)) {
    content = content_of(content);
  }
  std::string text;
  if (content.is(JsonKind::kString)) {
    part(content, said, text);
  }
  for (JsonValue one = content.is(JsonKind::kArray) ? content.first() : JsonValue(); one;
       one = one.next()) {
    part(one, said, text);
  }
  add({.said = said, .text = std::move(text)});
}

void TraceReader::part(JsonValue one, Said said, std::string& text) {
  const std::string type = type_of(one);
  const JsonValue piece = one.is(JsonKind::kString) ? one : one.find("text");
  if (piece.is(JsonKind::kString) && (type.empty() || type.ends_with("text"))) {
    if (said == Said::kUser && is_machine_text(piece.text())) {
      add({.said = Said::kSystem, .text = std::string(piece.text())});
    } else if (!is_picture_mark(piece.text())) {
      text += piece.text();
    }
    return;
  }
  const Kind kind = kind_of(type);
  if (kind == Kind::kCall || kind == Kind::kResult || kind == Kind::kReasoning) {
    add({.said = said, .text = std::exchange(text, {})});
    item(one, type);
  } else {
    ++counts_.noted["media"];
  }
}

// Clear reasoning is better than its summary. Each part is an item, as it is in the echoes.
void TraceReader::reasoning(JsonValue body) {
  const JsonValue clear = content_of(body);
  const bool sealed = first_of(body, {"signature", "data"}) && is_blank(clear.text());
  counts_.encrypted += sealed || !body.find("encrypted_content").absent() ? 1 : 0;
  const auto each = [&](JsonValue value, Said said) {
    if (value.is(JsonKind::kString)) {
      add({.said = said, .text = std::string(value.text())});
    }
    for (JsonValue one = value.is(JsonKind::kArray) ? value.first() : JsonValue(); one;
         one = one.next()) {
      add({.said = said, .text = text_of(one, {"text"})});
    }
  };
  each(clear, Said::kReasoning);
  each(body.find("summary"),
       clear.size() > 0 || clear.is(JsonKind::kString) ? Said::kKnown : Said::kReasoning);
}

void TraceReader::calls(JsonValue list) {
  for (JsonValue one = list.is(JsonKind::kArray) ? list.first() : JsonValue(); one;
       one = one.next()) {
    call(one);
  }
}

void TraceReader::call(JsonValue body) {
  const JsonValue inner = body.find("function");
  const JsonValue function = inner.is(JsonKind::kObject) ? inner : body;
  TraceItem item{.said = Said::kCall};
  item.id = text_of(body, {"call_id", "tool_call_id", "toolCallId", "invocation_id", "id"});
  item.name =
      qualified_name(text_of(function, {"namespace"}),
                     text_of(function, {"name", "function_name", "tool_name", "toolName", "tool"}));
  if (item.name.empty() && type_of(body) == "local_shell_call") {
    item.name = "local_shell";
  }
  if (item.name.empty()) {
    ++counts_.dropped["call-without-name"];
    return;
  }
  item.text =
      arguments_text(first_of(function, {"arguments", "input", "args", "parameters", "action"}));
  const std::string id = item.id;
  add(std::move(item));
  // Invocations of some programs hold both.
  if (const JsonValue output = first_of(body, {"result", "output", "response"}); output) {
    add({.said = Said::kResult, .text = output_text(output), .id = id});
  }
}

void TraceReader::result(JsonValue body) {
  TraceItem item{.said = Said::kResult};
  item.id = text_of(body, {"call_id", "tool_call_id", "toolCallId", "tool_use_id", "source_call_id",
                           "invocation_id", "id"});
  item.text = output_text(first_of(body, {"output", "result", "content", "response", "text"}));
  add(std::move(item));
}

// What a tool gave back: a text, a list of parts, an object that holds them, or any JSON.
std::string TraceReader::output_text(JsonValue value) {
  if (value.is(JsonKind::kString) || value.absent()) {
    return std::string(value.text());
  }
  const JsonValue inner = first_of(value, {"content", "text", "output"});
  if (inner.is(JsonKind::kString) || inner.is(JsonKind::kArray)) {
    return output_text(inner);
  }
  std::string out;
  bool has_parts = false;
  for (JsonValue part = value.is(JsonKind::kArray) ? value.first() : JsonValue(); part;
       part = part.next()) {
    const JsonValue text = part.is(JsonKind::kString) ? part : part.find("text");
    out += out.empty() ? "" : "\\n";
    if (text.is(JsonKind::kString)) {
      out += text.text();
      has_parts = true;
    } else if (is_media_part(part)) {
      ++counts_.noted["media"];
      out += "(media left out)";
      has_parts = true;
    } else {
      out += value_as_string(part);
    }
  }
  return has_parts ? out : value_as_string(value);
}

void TraceReader::add(TraceItem item) {
  const bool speaks = item.said <= Said::kReasoning || item.said == Said::kKnown;
  if (speaks && is_blank(item.text)) {
    return;
  }
  item.echo = echo_;
  item.train = train_;
  item.response = response_;
  log_.items.push_back(std::move(item));
}

}  // namespace yeto::data
