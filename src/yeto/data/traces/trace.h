// SPDX-License-Identifier: Apache-2.0
// What a log comes to before it is a conversation: a list of what was said, in the log's order; and
// the counts of what became of a file. Texts are canonical JSON text without quotes (json_tree.h).
// Plain values. Internal to this room, but for the counts.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace yeto::data {

enum class Said : std::uint8_t {
  kSystem,
  kContext,  // what the client adds on the way, such as a skill or a notification
  kUser,
  kAnswer,
  kReasoning,
  kCall,
  kResult,
  kUndo,              // the user took back some of his turns, and all that followed them
  kLost,              // a record is missing here
  kCompaction,        // the model forgot everything before this
  kEncryptedSummary,  // the model had a summary here that the log does not show
};

struct TraceItem {
  Said said = Said::kUser;
  std::string text{};  // of a call: its arguments, a JSON object as text; of a result: the output
  std::string id{};    // of a call and its result; may be empty
  std::string name{};  // of the tool that is called
  std::string response{};   // identifies the model's response, if the log does
  std::uint64_t turns = 0;  // of kUndo
  std::size_t prompt = 0;   // index of the one in force
  int order = 0;            // Claude Code sends what lies between two responses sorted by this
  bool train = true;        // false: the model did not say it in this run
  bool rejected = false;    // of a call or its result: the client did not run the call
};

// The types of calls in the Responses API.
inline constexpr std::string_view kFunctionCall = "function_call";
inline constexpr std::string_view kFreeTextCall = "custom_tool_call";
inline constexpr std::string_view kSearchCall = "tool_search_call";

struct DeclaredTool {
  std::string name{};      // that the model calls
  std::string json{};      // an element of a row's `tools`
  std::string space{};     // the client's namespace for it, if any
  std::string own_name{};  // and its name there
  std::string_view call_type = kFunctionCall;
  bool deferred = false;  // loaded by a tool search
  bool operator==(const DeclaredTool&) const = default;
};

// What the model gets before the messages.
struct TracePrompt {
  std::vector<std::string> instructions{};  // messages may repeat them
  std::vector<DeclaredTool> tools{};
  bool has_all_tools = false;
  bool has_system_turns = false;  // Claude Code may send reminders in the role of the system
  bool operator==(const TracePrompt&) const = default;
};

// Ids of two sessions: `child` was forked, resumed or started from `parent`.
struct SessionLink {
  std::string child;
  std::string parent;
  bool operator==(const SessionLink&) const = default;
};

inline constexpr std::string_view kCodex = "codex";
inline constexpr std::string_view kClaudeCode = "claude-code";

struct TraceLog {
  std::string_view format;  // kCodex, kClaudeCode or "atif"
  std::string client;       // the agent's name if the log has one, else the format
  std::string id;
  std::vector<SessionLink> links;
  std::string model;
  std::string working_directory;
  std::vector<TracePrompt> prompts = std::vector<TracePrompt>(1);  // in the order of their changes
  std::vector<std::string> vendor_tools;  // the types of the tools that are left out
  std::string problem;                    // why something could not be read
  std::optional<bool> success;            // of the whole run, if somebody judged it
  bool broken_off = false;                // the last turn
  std::vector<TraceItem> items;
};

using Counts = std::map<std::string, std::uint64_t, std::less<>>;

// Distinct tools in the rows, by where their declaration comes from.
struct ToolCounts {
  std::uint64_t given = 0;
  std::uint64_t known = 0;
  std::uint64_t inferred = 0;
};

inline constexpr std::size_t kLinesListed = 100;

struct TraceCounts {
  std::uint64_t rows = 0;
  std::uint64_t messages = 0;
  std::uint64_t calls = 0;
  std::uint64_t encrypted = 0;       // pieces of reasoning that nobody here can read
  std::uint64_t without_prompt = 0;  // conversations whose log lacks the system prompt
  std::uint64_t without_tools = 0;   // or the client's list of tools
  Counts dropped;                    // by reason; docs/data/traces.md explains them
  Counts noted;                      // what was mended or left out, by reason
  Counts redacted;                   // by kind; never the values
  std::uint64_t bad_lines = 0;
  std::vector<std::uint64_t> first_bad_lines;  // their numbers, at most kLinesListed
};

}  // namespace yeto::data
