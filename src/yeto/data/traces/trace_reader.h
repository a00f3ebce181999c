// SPDX-License-Identifier: Apache-2.0
// TraceReader: what one agent session said, from the events or steps of its log. Names of types and
// fields that mean the same are taken as the same, so logs of several programs and years can be
// read. Not thread-safe. Internal to this room.
#pragma once

#include <initializer_list>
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
  // A line of a Codex log, or an element of a list of events.
  void event(JsonValue event);
  // Fields beside a list of events: tools, success, names.
  void about(JsonValue root);
  // A whole ATIF trajectory.
  void trajectory(JsonValue root);
  // A line of a Claude Code log that belongs to this conversation.
  void claude_record(JsonValue record);
  // A record of a Codex log could not be read here. The rest of the user's turn is not trained.
  // (In a log of Claude Code, the next record shows the loss itself.)
  void lost_record() { train_ = false; }
  // Whether anything was recognised.
  bool empty() const { return log_.items.empty(); }
  TraceLog take() { return std::move(log_); }

 private:
  enum class Kind;
  static Kind kind_of(std::string_view type);

  void session(JsonValue meta);
  void link(SessionLink link);
  void turn_settings(JsonValue settings);
  void add_instructions(JsonValue value);
  void item(JsonValue body, std::string_view type);
  void step(JsonValue step);
  void observation(JsonValue step, bool has_calls);
  void claude_user(JsonValue record);
  void claude_assistant(JsonValue message);
  void claude_attachment(JsonValue attachment);
  void rewind_to(const std::string& uuid);
  // A text, a list of parts (which may hold calls and results), or an object that has one of these.
  void say(Said said, JsonValue content);
  void part(JsonValue one, Said said, std::string& text);
  void reasoning(JsonValue body);
  void call(JsonValue body);
  void calls(JsonValue list);
  void result(JsonValue body);
  std::string output_text(JsonValue value);
  void add(TraceItem item);

  TraceCounts& counts_;
  TraceLog log_;
  bool echo_ = false;     // of what is being read
  bool train_ = true;     // likewise
  std::string response_;  // likewise
  bool has_session_ = false;
  bool has_turn_settings_ = false;
  std::unordered_map<std::string, std::size_t> items_up_to_;  // by the uuid of a Claude Code record
};

// A Claude Code log has the main conversation, those of subagents ("sidechains"), or both.
class ClaudeCodeReader {
 public:
  explicit ClaudeCodeReader(TraceCounts& counts) : counts_(counts) {}
  static bool reads(JsonValue record);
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

// The first of these fields that is neither missing nor null.
JsonValue first_of(JsonValue object, std::initializer_list<std::string_view> names);
// Its text; empty if it is no text.
std::string text_of(JsonValue object, std::initializer_list<std::string_view> names);
// The tools of a list in the format of OpenAI, Anthropic or MCP. Tools in a namespace get the name
// that their calls get, and those without a name are skipped.
std::vector<DeclaredTool> declared_tools(JsonValue list);
// The object that has the name and the parameters of an element of such a list.
JsonValue tool_body(JsonValue tool);
JsonValue tool_parameters(JsonValue body);

}  // namespace yeto::data
