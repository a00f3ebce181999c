// SPDX-License-Identifier: Apache-2.0
// The outputs with which Codex and Claude Code answer a call that they do not run.
#include "yeto/data/traces/trace_reader.h"

namespace yeto::data {
namespace {

constexpr std::string_view kCodexRejections[] = {
    "unsupported call: ",
    "unsupported custom tool call: ",
    "failed to parse function arguments",
    "failed to parse tool_search arguments",
    "failed to parse apply_patch",
    "failed to parse exec pragma",
    "err: failed to parse",
    "apply_patch verification failed",
    "apply_patch handler received",
    "exec expects raw JavaScript",
    "exec pragma ",
    "`justification` requires",
    "approval policy is ",
    "exec command rejected",
    "patch rejected",
    "rejected by user",
    "user rejected MCP tool call",
    "user cancelled MCP tool call",
    "Command blocked by PreToolUse hook",
    "Tool call blocked by PreToolUse hook",
};
// These follow the name of the tool, or stand inside another error.
constexpr std::string_view kCodexRejectionParts[] = {"invoked with incompatible payload",
                                                     " requires code mode", "Rejected("};
// A script of `exec` that does not parse, or calls a tool that does not exist.
constexpr std::string_view kScriptRejections[] = {"SyntaxError: ", "TypeError: tools."};

// Claude Code marks every call that fails its checks like this,
constexpr std::string_view kToolUseError = "<tool_use_error>";
// but also these, which were valid calls.
constexpr std::string_view kValidCallErrors[] = {"Error calling tool",  "Sibling tool call errored",
                                                 "Cancelled",           "File does not exist",
                                                 "Path does not exist", "Directory does not exist"};
// Newer logs also mark these with `toolDenialKind`.
constexpr std::string_view kClaudeDenials[] = {"The user doesn't want to",
                                               "Permission to use",
                                               "Permission for this",
                                               "Claude requested permissions",
                                               "This command requires approval",
                                               "PreToolUse:",
                                               "InputValidationError",
                                               "Error: No such tool available"};

}  // namespace

bool is_codex_rejection(std::string_view output) {
  constexpr std::string_view kScriptError = "Script error:\\n";
  const std::size_t error =
      output.starts_with("Script failed") ? output.rfind(kScriptError) : std::string_view::npos;
  if (error != std::string_view::npos) {
    output.remove_prefix(error + kScriptError.size());
    if (starts_with_any(output, kScriptRejections)) {
      return true;
    }
  }
  const std::string_view line = output.substr(0, output.find("\\n"));
  const auto in_line = [&](std::string_view part) { return line.find(part) != line.npos; };
  return starts_with_any(output, kCodexRejections) ||
         (!line.starts_with('{') && std::ranges::any_of(kCodexRejectionParts, in_line));
}

bool is_claude_rejection(std::string_view output) {
  return output.starts_with(kToolUseError)
             ? !starts_with_any(output.substr(kToolUseError.size()), kValidCallErrors)
             : starts_with_any(output, kClaudeDenials);
}

}  // namespace yeto::data
