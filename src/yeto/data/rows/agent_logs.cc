// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/agent_logs.h"

#include <algorithm>
#include <array>
#include <span>

#include "yeto/base/format.h"

namespace yeto::data {
namespace {

struct LogSignature {
  std::string_view name;
  // All must hold. "a.b": the record has that member. "a=text": its value also begins with the
  // text.
  std::array<std::string_view, 3> conditions;
};

constexpr LogSignature kReadLogs[] = {
    {kClaudeCodeLog, {"parentUuid", "sessionId"}},
    {kCodexLog, {"type=response_item", "payload"}},
    {kCodexLog, {"type=event_msg", "payload"}},
    {kCodexLog, {"type=session_meta", "payload"}},
    {kCodexLog, {"type=turn_context", "payload"}},
    {kCodexLog, {"type=compacted", "payload"}},
    {kCodexLog, {"id", "timestamp", "instructions"}},  // The first line of an old log.
    {kAtifLog, {"schema_version=ATIF-v1.", "steps"}},
};

constexpr LogSignature kOtherLogs[] = {
    {"OpenHands", {"source=user", "action=message"}},
    {"OpenHands", {"source=agent", "action", "args"}},
    {"OpenHands", {"source", "kind=MessageEvent", "llm_message"}},
    {"OpenHands", {"source", "kind=ActionEvent", "tool_name"}},
    {"OpenHands", {"instance_id", "history", "test_result"}},
    {"Copilot CLI", {"type=session.start", "data"}},
    {"Copilot CLI", {"type=user.message", "data"}},
    {"Copilot Chat", {"responderUsername", "requests"}},
    {"Gemini CLI", {"sessionId", "projectHash"}},
    {"Qwen Code", {"sessionId", "parentUuid", "message.parts"}},
    {"OpenCode", {"info.id=ses_", "messages"}},
    {"OpenCode", {"sessionID=ses_"}},
    {"Cline or Roo Code", {"ts", "type=say", "say"}},
    {"Continue", {"sessionId", "workspaceDirectory", "history"}},
    {"Goose", {"working_dir", "message_count"}},
    {"Pi", {"type=message", "parentId", "message.role"}},
    {"SWE-agent", {"trajectory", "history", "info"}},
    {"mini-SWE-agent", {"trajectory_format=mini-swe-agent"}},
};

bool holds(std::string_view condition, JsonValue value) {
  const std::size_t end = condition.find_first_of(".=");
  const JsonValue member = value.find(condition.substr(0, end));
  if (!member || end == std::string_view::npos) {
    return condition.empty() || static_cast<bool>(member);
  }
  const std::string_view rest = condition.substr(end + 1);
  return condition[end] == '.' ? holds(rest, member) : member.text().starts_with(rest);
}

std::string_view first_signed(std::span<const LogSignature> signatures, JsonValue record) {
  for (const LogSignature& signature : signatures) {
    if (std::ranges::all_of(signature.conditions,
                            [&](std::string_view one) { return holds(one, record); })) {
      return signature.name;
    }
  }
  return {};
}

}  // namespace

std::string_view log_format_of(JsonValue record) { return first_signed(kReadLogs, record); }

Status refuse_other_log(JsonValue record, const std::string& file) {
  if (holds("meta.schema_version=ATIF-", record)) {
    return fail(
        ErrorCode::kData,
        strf("this file is in {}, and Yeto reads ATIF v1",
             record.find("meta").find("schema_version").text()),
        file, "convert it with the Python package atif: atif convert FILE --to atif@1 -o NEW.json");
  }
  if (const std::string_view agent = first_signed(kOtherLogs, record); !agent.empty()) {
    return fail(ErrorCode::kData, strf("this is a log of {}, which Yeto does not read", agent),
                file,
                "convert it to ATIF v1, the Agent Trajectory Interchange Format, or leave the file "
                "out; see docs/data/traces.md");
  }
  return Unit{};
}

}  // namespace yeto::data
