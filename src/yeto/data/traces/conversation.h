// SPDX-License-Identifier: Apache-2.0
// TraceChat: turns of a user and an assistant, made from what a log says, and the rows that they
// become. Texts are canonical JSON text without quotes. Pure functions. Internal to this room.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/digest.h"
#include "yeto/data/traces/trace.h"

namespace yeto::data {

struct TraceCall {
  std::string id;
  std::string name;
  std::string arguments;
  std::string output;
  bool answered = false;  // the log has its output
  bool rejected = false;  // the client did not run it
};

struct TraceTurn {
  bool user = false;
  bool train = true;
  bool by_client = false;  // a user turn that the user did not write
  std::string response{};  // as in TraceItem
  std::string text{};
  std::string reasoning{};
  std::vector<TraceCall> calls{};
};

struct TraceChat {
  std::string_view format;
  std::string client;
  std::string id;
  std::vector<SessionLink> links;
  std::string model;
  std::vector<DeclaredTool> declared;  // by the log
  bool has_all_tools = false;          // whether the client had no others
  bool has_instructions = false;
  std::string tools;   // of its rows: a JSON list, or empty
  std::string system;  // what stands before the first user turn
  std::vector<TraceTurn> turns;
  bool synthetic_reasoning = false;
  std::uint64_t replacements = 0;  // that redaction made
};

// Joins calls with their outputs, and what one side said without a pause. Many templates reject a
// later system message, so later context joins the user turn or tool output beside it. Leaves out
// turns that were taken back, user turns at the end that nobody answered, and what follows the last
// completed call of a turn that was broken off.
// A compaction, or a change of the instructions or tools, starts another conversation. The result
// has those that is_row(), each with a user turn first, or else one that is not.
std::vector<TraceChat> converse(TraceLog log, TraceCounts& counts);
// The messages that a row would have before an answer to this conversation, as a JSON list.
std::string request_messages(TraceLog log, TraceCounts& counts);

// Appends a text after exactly one blank line.
void join_paragraph(std::string& to, std::string text);

// Keeps the head and the tail of a text of more than `chars_max` characters, with a mark between
// them. Whether it did.
bool shorten(std::string& text, std::size_t chars_max);

// Turns [begin, end) of a conversation are trained, and [context, begin) come before them without
// being trained. If `context` is no user turn, the row starts with the user turn before it.
struct Part {
  std::size_t context = 0;
  std::size_t begin = 0;
  std::size_t end = 0;
};
// Whether a user says something, and an assistant something that can be trained.
bool is_row(const TraceChat& chat);
// Parts of about `tokens` tokens at most, if the turns allow it; 0: one part. Each trained turn of
// a conversation that is_row() is trained in one part.
std::vector<Part> split_chat(const TraceChat& chat, std::uint64_t tokens);

struct TraceRow {
  std::string json;  // one line, without its end
  Xxh128 digest{};   // of the messages and tools
  std::uint64_t messages = 0;
  std::uint64_t calls = 0;               // that are trained
  std::uint64_t tokens = 0;              // estimated
  std::uint64_t instruction_tokens = 0;  // of these, the system message and the tools
};
// `number` of `parts`, from 1. The outputs of a part's last calls are in the next part, after these
// calls, if there is one: nothing in this part could learn from them.
TraceRow row_of(const TraceChat& chat, Part part, std::size_t number, std::size_t parts);

// Digests of the conversation's beginnings, each one turn longer. Another conversation whose last
// digest is among them is a beginning of this one.
std::vector<Xxh128> beginnings(const TraceChat& chat);

}  // namespace yeto::data
