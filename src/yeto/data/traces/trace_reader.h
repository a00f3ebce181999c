// SPDX-License-Identifier: Apache-2.0
// TraceReader: what was said in one conversation, from the records of a log or from a request. Logs
// hold the items of OpenAI's Responses API or the messages of Anthropic's, so the same code reads
// both. Not thread-safe. Internal to this module.
#pragma once

#include <algorithm>
#include <initializer_list>
#include <span>
#include <string>
#include <string_view>
#include <unordered_map>
#include <unordered_set>
#include <utility>
#include <vector>

#include "yeto/data/rows/json_tree.h"
#include "yeto/data/traces/trace.h"

namespace yeto::data {

class TraceReader {
 public:
  TraceReader(std::string_view format, TraceCounts& counts) : counts_(counts) {
    log_.format = format;
    log_.client = format;
  }
  // A line of a Codex log.
  void event(JsonValue event);
  // A whole ATIF trajectory.
  void trajectory(JsonValue root);
  // A line of a Claude Code log that belongs to this conversation.
  void claude_record(JsonValue record);
  // The body of a request to the Responses API, or to the Messages API.
  void responses_request(JsonValue body);
  void messages_request(JsonValue body);
  // A record could not be read here. The rest of the user's turn is not trained.
  void lost_record();
  // Whether anything was recognised.
  bool empty() const { return log_.items.empty(); }
  TraceLog take() { return std::move(log_); }

 private:
  struct ItemRange {
    std::size_t begin = 0;
    std::size_t end = 0;
  };

  // codex.cc
  void session(JsonValue meta);
  void turn_settings(JsonValue settings);
  void add_instructions(JsonValue value);
  void codex_item(JsonValue body, JsonValue metadata);
  void codex_compaction(JsonValue compaction);
  // atif.cc
  void step(JsonValue step);
  void observation(JsonValue step, bool has_calls);
  // claude_code.cc
  void claude_user(JsonValue record);
  void claude_assistant(JsonValue record);
  void claude_attachment(JsonValue record);
  void claude_snapshot(JsonValue snapshot);
  void claude_compaction(JsonValue record);
  void restore_preserved();
  void begin_anew();
  void rewind_to(const std::string& uuid);

  // An item of the Responses API.
  void item(JsonValue body);
  // A text, or a list of parts, which may hold reasoning, calls and results.
  void say(Said said, JsonValue content);
  void part(JsonValue one, Said said);
  void reasoning(JsonValue body);
  void call(JsonValue body);
  void calls(JsonValue list);
  void result(JsonValue body);
  std::vector<std::string> output_parts(JsonValue value);
  void add_result(JsonValue body, const std::vector<std::string>& parts);
  // Adds tools to the prompt. The first list that `is_all` of the client's replaces the others.
  void declare(JsonValue list, bool is_all);
  void set_prompt(TracePrompt prompt);
  void link(SessionLink link);
  void unreadable(std::string problem);
  void add(TraceItem item);

  TraceCounts& counts_;
  TraceLog log_;
  bool train_ = true;        // of what is being read
  std::string response_;     // likewise
  JsonValue wire_inputs_;    // likewise: arguments as the model wrote them, by the id of the call
  int launched_skills_ = 0;  // by the results of this message; their texts are still to come
  bool has_session_ = false;
  bool has_turn_settings_ = false;
  std::vector<DeclaredTool> session_tools_;            // those that a compaction does not remove
  std::unordered_map<std::string, ItemRange> ranges_;  // by the uuid of a Claude Code record
  ItemRange preserved_;  // by the last compaction; they continue after the record `anchor_`
  std::string anchor_;
  std::unordered_set<std::string> earlier_responses_;  // before the last record without a parent
};

// A Claude Code log has the main conversation, those of subagents ("sidechains"), or both.
class ClaudeCodeReader {
 public:
  explicit ClaudeCodeReader(TraceCounts& counts) : counts_(counts) {}
  void record(JsonValue record);
  // In the order in which they begin.
  std::vector<TraceLog> take();

 private:
  struct HeldRecord {
    std::string uuid;
    std::string parent;
    std::string json;
  };
  void read(JsonValue record);
  void read_held();

  TraceCounts& counts_;
  std::unordered_set<std::string> read_;  // uuids
  std::vector<HeldRecord> held_;          // all from the first one whose parent was not read
  std::vector<TraceReader> conversations_;
  std::optional<std::size_t> main_;
  std::unordered_map<std::string, std::size_t> sidechains_;  // by agentId, or else by uuid
};

// Stands for an image, a recording or a file.
inline constexpr std::string_view kMediaPlaceholder = "(media left out)";

// The first of these fields that is neither missing nor null.
JsonValue first_of(JsonValue object, std::initializer_list<std::string_view> names);
// Its text; empty if it is no text.
std::string text_of(JsonValue object, std::initializer_list<std::string_view> names);
// Empty if the value is no list.
std::vector<JsonValue> elements(JsonValue list);
bool starts_with_any(std::string_view text, std::span<const std::string_view> beginnings);

// Whether Claude Code wrote this text of a user message itself.
bool is_claude_notice(std::string_view text);
// Whether a tool's output says that the client did not run the call.
bool is_codex_rejection(std::string_view output);
bool is_claude_rejection(std::string_view output);

}  // namespace yeto::data
