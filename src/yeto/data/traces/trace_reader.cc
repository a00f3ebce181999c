// SPDX-License-Identifier: Apache-2.0
// The messages, calls and results that logs and requests have in common.
#include "yeto/data/traces/trace_reader.h"

#include "yeto/base/format.h"
#include "yeto/data/traces/conversation.h"
#include "yeto/data/traces/tool_mapping.h"

namespace yeto::data {
namespace {

// How texts begin that Codex writes in the user's name: surroundings, rules, notices.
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

// Likewise for Claude Code, whose requests do not mark them.
constexpr std::string_view kClaudeNotices[] = {"<system-reminder>",
                                               "[Request interrupted by user",
                                               "<task-notification>",
                                               "<local-command-stdout>",
                                               "Tool loaded.",
                                               "[Image: ",
                                               "Continue from where you left off."};

// Calls that a vendor's servers ran. Their output is not in the conversation.
constexpr std::string_view kVendorItems[] = {"web_search_",       "web_fetch_",
                                             "image_generation_", "server_tool_use",
                                             "tool_search_tool_", "advisor_tool_"};

bool is_media_type(std::string_view type) {
  return type.ends_with("image") || type.ends_with("audio") || type == "image_url" ||
         type == "document" || type == "input_file" || type == "encrypted_content";
}

std::string value_as_string(JsonValue value) {
  std::string written;
  append_as_written(value, written);
  return canonical_text(written);
}

// The text of a JSON object, as it stands in a row. Empty if the value is no such object.
std::string arguments_text(JsonValue value) {
  if (value.is(JsonKind::kObject)) {
    return value_as_string(value);
  }
  if (value.absent() || (value.is(JsonKind::kString) && is_blank(value.text()))) {
    return "{}";
  }
  const std::string plain = plain_text(value.text());
  JsonTree tree;
  const bool is_object = !tree.parse(plain) && tree.root().is(JsonKind::kObject);
  return is_object ? std::string(value.text()) : std::string();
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

std::vector<JsonValue> elements(JsonValue list) {
  std::vector<JsonValue> out;
  for (JsonValue one = list.is(JsonKind::kArray) ? list.first() : JsonValue(); one;
       one = one.next()) {
    out.push_back(one);
  }
  return out;
}

bool starts_with_any(std::string_view text, std::span<const std::string_view> beginnings) {
  return std::ranges::any_of(beginnings,
                             [&](std::string_view begin) { return text.starts_with(begin); });
}

bool is_claude_notice(std::string_view text) { return starts_with_any(text, kClaudeNotices); }

void TraceReader::responses_request(JsonValue body) {
  declare(body.find("tools"), true);
  say(Said::kSystem, body.find("instructions"));
  for (const JsonValue one : elements(body.find("input"))) {
    item(one);
  }
}

void TraceReader::messages_request(JsonValue body) {
  declare(body.find("tools"), true);
  say(Said::kSystem, body.find("system"));
  for (const JsonValue message : elements(body.find("messages"))) {
    response_ = strf("{}", log_.items.size());  // Text after a call is still the same turn.
    item(message);
  }
}

void TraceReader::item(JsonValue body) {
  const std::string type = text_of(body, {"type"});
  const std::string role = text_of(body, {"role"});
  if (type == "message" || type.empty()) {
    if (role == "user" || role == "assistant") {
      say(role == "user" ? Said::kUser : Said::kAnswer, body.find("content"));
    } else if (role == "system" || role == "developer") {
      say(Said::kSystem, body.find("content"));
    } else {
      unreadable("the role of a message must be system, developer, user or assistant");
    }
  } else if (type == "agent_message") {  // what another agent wrote to this one
    say(Said::kContext, body.find("content"));
  } else if (type == "additional_tools") {
    declare(body.find("tools"), true);
  } else if (type == "reasoning") {
    reasoning(body);
  } else if (type == kFunctionCall || type == kFreeTextCall || type == kSearchCall ||
             type == "local_shell_call") {
    call(body);
  } else if (type.ends_with("_call_output")) {
    result(body);
  } else if (type == "tool_search_output") {
    std::vector<std::string> names;
    for (const DeclaredTool& tool : read_tools(body.find("tools")).tools) {
      names.push_back(tool.name);
    }
    add_result(body, names);
    declare(body.find("tools"), false);
  } else if (type.ends_with("compaction") || type == "compaction_summary") {
    add({.said = Said::kEncryptedSummary});
    unreadable("the conversation has an encrypted summary, which only its vendor can read");
  } else if (starts_with_any(type, kVendorItems)) {
    ++counts_.noted["other-item"];
  } else if (type != "configuration_update" && type != "ghost_snapshot") {
    unreadable(
        strf("an item must be a message, reasoning, a tool call or its output, not {}", type));
  }
}

void TraceReader::say(Said said, JsonValue content) {
  launched_skills_ = 0;
  if (content.is(JsonKind::kString)) {
    part(content, said);
  } else if (!content.absent() && !content.is(JsonKind::kArray)) {
    unreadable("content must be a string or a list of parts");
  }
  for (const JsonValue one : elements(content)) {
    part(one, said);
  }
}

void TraceReader::part(JsonValue one, Said said) {
  const std::string type = text_of(one, {"type"});
  const JsonValue piece = one.is(JsonKind::kString) ? one : first_of(one, {"text", "refusal"});
  if (piece.is(JsonKind::kString)) {
    const std::string_view text = piece.text();
    if (said == Said::kSystem && text.starts_with("x-anthropic-billing-header:")) {
      return;  // Claude Code's, for Anthropic's servers. It changes with the prompt.
    }
    if (said == Said::kUser && starts_with_any(text, kMachineTexts)) {
      said = Said::kSystem;
    } else if (said == Said::kUser && log_.format == kClaudeCode &&
               (is_claude_notice(text) || launched_skills_-- > 0)) {
      said = Said::kContext;
    }
    add({.said = said, .text = std::string(text)});
  } else if (type == "tool_use") {
    call(one);
  } else if (type == "tool_result") {
    result(one);
    launched_skills_ += log_.items.back().text.starts_with("Launching skill: ") ? 1 : 0;
  } else if (type == "thinking" || type == "redacted_thinking") {
    reasoning(one);
  } else if (is_media_type(type)) {
    ++counts_.noted["media"];
    // Claude Code sends a file that a tool has read after the results.
    const bool is_read =
        !empty() && log_.items.back().said == Said::kResult && log_.format == kClaudeCode;
    if (said != Said::kAnswer) {
      add({.said = is_read ? Said::kContext : said, .text = std::string(kMediaPlaceholder)});
    }
  } else if (starts_with_any(type, kVendorItems)) {
    ++counts_.noted["other-item"];
  } else if (type != "tool_addition" && type != "tool_removal") {
    unreadable(strf("a part of content must have a text, but one of type `{}` has none", type));
  }
}

// Clear reasoning is better than its summary.
void TraceReader::reasoning(JsonValue body) {
  const JsonValue clear = first_of(body, {"content", "thinking"});
  const bool sealed = first_of(body, {"signature", "data"}) && is_blank(clear.text());
  counts_.encrypted += sealed || !body.find("encrypted_content").absent() ? 1 : 0;
  say(Said::kReasoning,
      clear.size() > 0 || clear.is(JsonKind::kString) ? clear : body.find("summary"));
}

void TraceReader::calls(JsonValue list) {
  for (const JsonValue one : elements(list)) {
    call(one);
  }
}

void TraceReader::call(JsonValue body) {
  const std::string type = text_of(body, {"type"});
  const JsonValue inner = body.find("function");
  const JsonValue function = inner.is(JsonKind::kObject) ? inner : body;
  TraceItem item{.said = Said::kCall, .id = text_of(body, {"call_id", "tool_call_id", "id"})};
  item.name = type == kSearchCall || type == "local_shell_call"
                  ? type.substr(0, type.rfind('_'))
                  : qualified_name(text_of(function, {"namespace"}),
                                   text_of(function, {"name", "function_name"}));
  if (item.name.empty()) {
    ++counts_.dropped["call-without-name"];
    log_.problem = "a tool call must have a name";
    return;
  }
  const JsonValue wire = wire_inputs_.find(item.id);
  const JsonValue given = wire ? wire : first_of(function, {"arguments", "input", "action"});
  item.text = type == kFreeTextCall ? canonical_text(strf(R"({{"input":"{}"}})", given.text()))
                                    : arguments_text(given);
  // Codex ends the turn without an output if the kind of call does not fit the tool.
  const std::vector<DeclaredTool>& tools = log_.prompts.back().tools;
  const auto tool = std::ranges::find(tools, item.name, &DeclaredTool::name);
  item.rejected =
      item.text.empty() || (log_.format == kCodex && tool != tools.end() &&
                            (tool->call_type == kFreeTextCall) != (type == kFreeTextCall));
  item.text = item.text.empty() ? "{}" : item.text;
  add(std::move(item));
}

void TraceReader::result(JsonValue body) {
  add_result(body, output_parts(first_of(body, {"output", "content"})));
}

// What a tool gave back: a text, a list of parts, an object that holds them, or any JSON.
std::vector<std::string> TraceReader::output_parts(JsonValue value) {
  if (value.is(JsonKind::kString) || value.absent()) {
    return {std::string(value.text())};
  }
  if (!value.is(JsonKind::kArray)) {
    const JsonValue inner = value.find("content");
    return inner.absent() ? std::vector{value_as_string(value)} : output_parts(inner);
  }
  std::vector<std::string> parts;
  for (const JsonValue one : elements(value)) {
    const JsonValue text = one.is(JsonKind::kString) ? one : first_of(one, {"text", "tool_name"});
    if (text.is(JsonKind::kString)) {
      parts.emplace_back(text.text());
    } else if (is_media_type(text_of(one, {"type"}))) {
      ++counts_.noted["media"];
      parts.emplace_back(kMediaPlaceholder);
    } else {
      parts.push_back(value_as_string(one));
    }
  }
  return parts;
}

void TraceReader::add_result(JsonValue body, const std::vector<std::string>& parts) {
  TraceItem item{.said = Said::kResult};
  item.id = text_of(body, {"call_id", "tool_use_id", "source_call_id", "tool_call_id"});
  for (const std::string& text : parts) {
    if (text.starts_with("<system-reminder>")) {  // A log has it as context after the result.
      join_paragraph(item.text, text);
    } else {
      item.text += item.text.empty() || text.empty() || item.text.ends_with("\\n") ? "" : "\\n";
      item.text += text;
    }
  }
  const bool may_be_claudes = log_.format == kClaudeCode ? body.find("is_error").is(JsonKind::kTrue)
                                                         : log_.format != kCodex;
  item.rejected = (may_be_claudes && is_claude_rejection(item.text)) ||
                  (log_.format != kClaudeCode && is_codex_rejection(item.text));
  add(std::move(item));
}

void TraceReader::declare(JsonValue list, bool is_all) {
  ToolList read = read_tools(list);
  if (!read.fault.empty()) {
    unreadable(read.fault);
  }
  log_.vendor_tools.insert(log_.vendor_tools.end(), read.vendor_types.begin(),
                           read.vendor_types.end());
  TracePrompt prompt = log_.prompts.back();
  if (is_all && !std::exchange(prompt.has_all_tools, true)) {
    prompt.tools.clear();
  }
  merge_tools(std::move(read.tools), prompt.tools);
  set_prompt(std::move(prompt));
}

void TraceReader::set_prompt(TracePrompt prompt) {
  if (prompt != log_.prompts.back()) {
    log_.prompts.push_back(std::move(prompt));
  }
}

void TraceReader::lost_record() {
  if (!empty()) {
    add({.said = Said::kLost});
  }
}

void TraceReader::link(SessionLink link) {
  const bool repeated = !log_.links.empty() && log_.links.back() == link;
  if (!link.parent.empty() && link.parent != link.child && !repeated) {
    log_.links.push_back(std::move(link));
  }
}

void TraceReader::unreadable(std::string problem) {
  ++counts_.noted["other-item"];
  log_.problem = std::move(problem);
}

void TraceReader::add(TraceItem item) {
  if (item.said <= Said::kReasoning && is_blank(item.text)) {
    return;
  }
  item.train = train_;
  item.response = response_;
  item.prompt = log_.prompts.size() - 1;
  log_.items.push_back(std::move(item));
}

}  // namespace yeto::data
