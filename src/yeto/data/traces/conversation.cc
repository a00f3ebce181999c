// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/traces/conversation.h"

#include <algorithm>
#include <optional>
#include <unordered_map>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/data/rows/json_tree.h"

namespace yeto::data {
namespace {

constexpr std::string_view kBlankLine = "\\n\\n";
constexpr std::string_view kNoOutput = "(no output recorded)";
constexpr std::string_view kNoRequest = "(no request recorded)";
constexpr std::uint64_t kBytesPerToken = 3;  // code and paths take more tokens than prose
constexpr std::size_t kMarkerBytes = 40;     // what a template writes around a message or a call

std::string trimmed(std::string_view canonical) {
  const std::string plain = plain_text(canonical);
  const std::size_t begin = std::min(plain.find_first_not_of(" \t\r\n"), plain.size());
  return plain.substr(begin, plain.find_last_not_of(" \t\r\n") + 1 - begin);
}

// The prompt's instructions, unless the first messages repeat them, and then these messages.
std::string system_message(const TracePrompt& prompt, const std::string& first_messages) {
  std::string out;
  for (const std::string& text : prompt.instructions) {
    const std::string core = canonical_text(trimmed(text));
    if (first_messages.find(core) == std::string::npos && out.find(core) == std::string::npos) {
      join_paragraph(out, text);
    }
  }
  join_paragraph(out, first_messages);
  return out;
}

// ---- turns

// Blank lines or a space at the start of an answer would merge with the last token of the prompt.
// Indentation stays.
void trim_answer(std::string& text) {
  std::size_t begin = 0;
  for (std::string_view rest = text;;) {
    const bool line_end = rest.starts_with("\\n") || rest.starts_with("\\r");
    if (!line_end && !rest.starts_with(' ') && !rest.starts_with("\\t")) {
      const std::size_t word = text.size() - rest.size();
      text.erase(0, word == begin + 1 ? word : begin);
      return;
    }
    rest.remove_prefix(rest.starts_with(' ') ? 1 : 2);
    begin = line_end ? text.size() - rest.size() : begin;
  }
}

bool is_target(const TraceTurn& turn) { return !turn.user && turn.train; }

// Interrupted while it thought. For one empty answer data/rows would refuse the whole row.
bool is_empty_answer(const TraceTurn& turn) {
  return !turn.user && turn.calls.empty() && trimmed(turn.text).empty();
}

// Many templates want the sides to take turns.
std::vector<TraceTurn> tidied(std::vector<TraceTurn> turns, std::string_view no_output) {
  std::vector<TraceTurn> out;
  for (TraceTurn& turn : turns) {
    for (TraceCall& call : turn.calls) {
      call.output.insert(0, call.answered ? "" : no_output);
    }
    if (!turn.user) {
      trim_answer(turn.text);
    }
    if (turn.user && !out.empty() && out.back().user) {
      join_paragraph(out.back().text, std::move(turn.text));
    } else if (!is_empty_answer(turn)) {
      out.push_back(std::move(turn));
    }
  }
  return out;
}

class Assembler {
 public:
  Assembler(TraceLog log, TraceCounts& counts) : log_(std::move(log)), counts_(counts) {}

  std::vector<TraceChat> conversations() {
    std::ranges::for_each(log_.items, [&](TraceItem& item) { take(std::move(item)); });
    drop_waiting();
    if (log_.broken_off) {
      drop_unfinished();
    }
    close(std::move(turns_), true);
    if (std::ranges::any_of(chats_, is_row)) {
      std::erase_if(chats_, [](const TraceChat& chat) { return !is_row(chat); });
    } else {
      chats_.resize(1);
    }
    return std::move(chats_);
  }

  TraceChat request() {
    for (TraceItem& item : log_.items) {
      item.prompt = prompt_;  // There is only one conversation, whatever its tools were.
      take(std::move(item));
    }
    place_waiting();
    std::erase_if(turns_,
                  [](const TraceTurn& turn) { return turn.user && turn.text == kNoRequest; });
    TraceChat chat;
    chat.system = std::move(first_messages_);
    chat.turns = tidied(std::move(turns_), no_output());
    return chat;
  }

 private:
  struct Place {
    std::size_t turn = 0;
    std::size_t call = 0;
  };

  void take(TraceItem item) {
    switch (item.said) {
      case Said::kSystem:
        if (turns_.empty()) {
          join_paragraph(first_messages_, std::move(item.text));
          break;
        }
        [[fallthrough]];
      case Said::kContext:
        waiting_.push_back(std::move(item.text));
        break;
      case Said::kUser:
        user(std::move(item.text));
        break;
      case Said::kAnswer:
        join_paragraph(answering(item).text, std::move(item.text));
        break;
      case Said::kReasoning:
        join_paragraph(answering(item).reasoning, std::move(item.text));
        break;
      case Said::kCall:
        call(std::move(item));
        break;
      case Said::kResult:
        result(std::move(item));
        break;
      case Said::kUndo:
        undo(item.turns);
        break;
      case Said::kLost:
        lost_ = true;
        break;
      case Said::kCompaction:
        compact();
        break;
      case Said::kEncryptedSummary:
        lacks_summary_ = true;
        break;
    }
  }

  void user(std::string request) {
    if (!turns_.empty() && !turns_.back().calls.empty()) {
      place_waiting();
    }
    std::string text = take_waiting();
    join_paragraph(text, std::move(request));
    turns_.push_back({.user = true, .text = std::move(text)});
    lost_ = false;
  }

  // The assistant's turn that the item belongs to. What follows a call's output is a new one, and
  // so is text after a call, for the output stands between them. But a client may run the first
  // calls of a response while it receives the others.
  TraceTurn& answering(const TraceItem& item) {
    const bool is_call = item.said == Said::kCall;
    const bool train = item.train && !lost_ && !lacks_summary_;
    const auto continues = [&](const TraceTurn& turn) {
      if (!turn.user && !item.response.empty() && item.response == turn.response) {
        return true;
      }
      return !turn.user && train == was_trainable_ && waiting_.empty() &&
             std::none_of(turn.calls.begin(), turn.calls.end(),
                          [&](const TraceCall& call) { return call.answered || !is_call; });
    };
    if (turns_.empty() || !continues(turns_.back())) {
      begin_answer(item);
    }
    was_trainable_ = item.train && !lost_ && !lacks_summary_;
    turns_.back().train &= was_trainable_;
    turns_.back().response = item.response;
    return turns_.back();
  }

  void begin_answer(const TraceItem& item) {
    place_waiting();
    if (item.train && log_.prompts[item.prompt] != log_.prompts[prompt_]) {
      if (std::ranges::any_of(turns_, is_target)) {
        ++counts_.noted["changed-prompt"];
        close(turns_, false);
        std::ranges::for_each(turns_, [](TraceTurn& turn) { turn.train = false; });
      }
      prompt_ = item.prompt;
    }
    // The log of a resumed session may begin in the middle of a turn.
    lost_ |= turns_.empty();
    // Claude Code answers every call, and no record needs to name a parallel call's result.
    lost_ |= log_.format == kClaudeCode && !turns_.empty() &&
             !std::ranges::all_of(turns_.back().calls, &TraceCall::answered);
    if (lost_ && (turns_.empty() || (!turns_.back().user && turns_.back().calls.empty()))) {
      turns_.push_back({.user = true, .by_client = true, .text = std::string(kNoRequest)});
    }
    if (item.train && (lost_ || lacks_summary_)) {
      ++counts_.noted[lacks_summary_ ? "after-encrypted-summary" : "after-lost-record"];
    }
    turns_.emplace_back();
    last_result_.reset();
  }

  std::string take_waiting() {
    std::string text;
    for (std::string& context : waiting_) {
      join_paragraph(text, std::move(context));
      ++counts_.noted["moved-context"];
    }
    waiting_.clear();
    return text;
  }

  // A user turn between two calls would pass for a new request. So there, context joins the output
  // that came last, as it does in the requests of Claude Code.
  void place_waiting() {
    if (waiting_.empty()) {
      return;
    }
    if (turns_.empty() || turns_.back().calls.empty()) {
      turns_.push_back({.user = true, .by_client = true, .text = take_waiting()});
      return;
    }
    std::vector<TraceCall>& calls = turns_.back().calls;
    TraceCall& call = calls[last_result_.value_or(calls.size() - 1)];
    if (call.answered) {
      join_paragraph(call.output, take_waiting());
    } else {
      call.output += std::string(kBlankLine) + take_waiting();
    }
  }

  void drop_waiting() {
    if (!waiting_.empty()) {
      counts_.noted["later-context"] += waiting_.size();
      waiting_.clear();
    }
  }

  void call(TraceItem item) {
    TraceTurn& turn = answering(item);
    ++calls_;
    if (item.id.empty()) {
      item.id = strf("call_{}", calls_);
    }
    places_[item.id] = {turns_.size() - 1, turn.calls.size()};
    turn.calls.push_back({std::move(item.id), std::move(item.name), std::move(item.text), ""});
    if (item.rejected) {
      reject(turn, turn.calls.back());
    }
  }

  void reject(TraceTurn& turn, TraceCall& call) {
    turn.train = false;
    if (!std::exchange(call.rejected, true)) {
      ++counts_.noted["rejected-call"];
    }
  }

  void result(TraceItem item) {
    const std::optional<Place> place = place_of(item.id);
    if (!place && !item.id.empty()) {
      ++counts_.dropped["result-without-call"];
      if (lost_ && !turns_.empty() && turns_.back().calls.empty()) {
        turns_.back().train = false;  // Without its call, it would pass for a final answer.
      }
      return;
    }
    if (!place || turns_[place->turn].calls[place->call].answered) {  // a running tool's notice
      waiting_.push_back(std::move(item.text));
      return;
    }
    TraceCall& call = turns_[place->turn].calls[place->call];
    call.output = std::move(item.text) + call.output;  // context may have come first
    call.answered = true;
    if (item.rejected) {
      reject(turns_[place->turn], call);
    }
    if (place->turn + 1 == turns_.size()) {
      last_result_ = place->call;
    }
  }

  // Results without an id follow the calls of the last turn.
  std::optional<Place> place_of(const std::string& id) const {
    if (const auto found = places_.find(id); found != places_.end()) {
      return found->second;
    }
    for (std::size_t i = 0; id.empty() && !turns_.empty() && i < turns_.back().calls.size(); ++i) {
      if (!turns_.back().calls[i].answered) {
        return Place{turns_.size() - 1, i};
      }
    }
    return std::nullopt;
  }

  void undo(std::uint64_t turns) {
    drop_waiting();
    std::size_t cut = turns_.size();
    for (std::size_t i = turns_.size(); i > 0 && turns > 0; --i) {
      if (turns_[i - 1].user && !turns_[i - 1].by_client) {
        cut = i - 1;
        --turns;
        ++counts_.noted["taken-back"];
      }
    }
    turns_.resize(cut);
    last_result_.reset();
    std::erase_if(places_, [&](const auto& entry) { return entry.second.turn >= cut; });
  }

  void compact() {
    ++counts_.noted["compacted"];
    close(std::exchange(turns_, {}), false);
    first_messages_.clear();
    places_.clear();
    waiting_.clear();
    lost_ = false;
    lacks_summary_ = false;
  }

  // An answer would teach the model to stop where it was interrupted.
  void drop_unfinished() {
    while (!turns_.empty() && !turns_.back().user) {
      std::vector<TraceCall>& calls = turns_.back().calls;
      const auto open = std::erase_if(calls, [](const TraceCall& call) { return !call.answered; });
      if (open > 0 || calls.empty()) {
        ++counts_.noted["interrupted"];
      }
      if (!calls.empty()) {
        return;
      }
      turns_.pop_back();
    }
  }

  // Codex sends this text for such a call.
  std::string_view no_output() const { return log_.format == kCodex ? "aborted" : kNoOutput; }

  void close(std::vector<TraceTurn> turns, bool is_last) {
    for (const TraceTurn& turn : turns) {
      const auto open = std::ranges::count(turn.calls, false, &TraceCall::answered);
      if (turn.train && open > 0) {
        counts_.noted["call-without-result"] += static_cast<std::uint64_t>(open);
      } else if (turn.train && is_empty_answer(turn)) {
        ++counts_.noted["empty-answer"];
      }
    }
    const TracePrompt& prompt = log_.prompts[prompt_];
    TraceChat& chat = chats_.emplace_back();
    chat.format = log_.format;
    chat.client = log_.client;
    chat.id = log_.id;
    chat.links = log_.links;
    chat.model = log_.model;
    chat.declared = prompt.tools;
    chat.has_all_tools = prompt.has_all_tools;
    chat.system = system_message(prompt, first_messages_);
    // The first messages of an older log of Codex are only context.
    const bool is_older = log_.format == kCodex && !prompt.has_all_tools;
    chat.has_instructions = is_older ? !prompt.instructions.empty() : !chat.system.empty();
    chat.turns = tidied(std::move(turns), no_output());
    if (!chat.turns.empty() && chat.turns.back().user) {
      chat.turns.pop_back();
      if (is_last) {
        ++counts_.noted["unanswered"];
      }
    }
    add_working_directory(chat);
  }

  // Without it, the model would learn to invent absolute paths.
  void add_working_directory(TraceChat& chat) const {
    const std::string& folder = log_.working_directory;
    const bool is_known = chat.system.find(folder) != std::string::npos ||
                          (!chat.turns.empty() && chat.turns[0].text.find(folder) != folder.npos);
    if (!is_known && !chat.has_all_tools) {
      join_paragraph(chat.system, "Working directory: " + folder);
    }
  }

  TraceLog log_;
  TraceCounts& counts_;
  std::vector<TraceChat> chats_;  // that are closed
  // The conversation that is open:
  std::size_t prompt_ = 0;
  std::string first_messages_;  // of the system, before the first turn
  std::vector<TraceTurn> turns_;
  std::unordered_map<std::string, Place> places_;  // of its calls, by id
  std::optional<std::size_t> last_result_;         // the call of the last turn that got it
  std::vector<std::string> waiting_;               // context that has no turn yet
  bool lost_ = false;                              // a record is missing since the last request
  bool lacks_summary_ = false;  // which replaced the turns before this conversation
  bool was_trainable_ = true;   // the assistant's last item
  std::uint64_t calls_ = 0;
};

// ---- rows

// Counts characters up to `limit`: escapes, UTF-8 sequences and single bytes. What lies between two
// backslashes is counted at once.
struct Counted {
  std::size_t chars = 0;
  std::size_t bytes = 0;
};
Counted count_chars(std::string_view canonical, std::size_t limit) {
  const auto begins = [](char c) { return (static_cast<std::uint8_t>(c) & 0xC0U) != 0x80U; };
  Counted out;
  while (out.bytes < canonical.size() && out.chars < limit) {
    const std::size_t end = std::min(canonical.find('\\', out.bytes), canonical.size());
    const std::string_view run = canonical.substr(out.bytes, end - out.bytes);
    const auto chars = static_cast<std::size_t>(std::count_if(run.begin(), run.end(), begins));
    if (out.chars + chars > limit) {
      for (; out.chars < limit || !begins(canonical[out.bytes]); ++out.bytes) {
        out.chars += begins(canonical[out.bytes]) ? 1 : 0;
      }
      return out;
    }
    out = {out.chars + chars, end};
    if (end < canonical.size() && out.chars < limit) {
      out = {out.chars + 1, end + (canonical[end + 1] == 'u' ? 6 : 2)};
    }
  }
  return out;
}

void append_trace_field(std::string_view name, std::string_view text, std::string& out) {
  out += ",\"";
  out += name;
  out += "\":\"";
  out += text;
  out += '"';
}

void append_trace_message(std::string_view role, std::string_view text, std::string& out) {
  out += out.ends_with('[') ? "" : ",";
  out += R"({"role":")";
  out += role;
  out += '"';
  append_trace_field("content", text, out);
}

void append_text_message(std::string_view role, std::string_view text, std::string& out) {
  append_trace_message(role, text, out);
  out += '}';
}

void append_assistant(const TraceTurn& turn, bool train, std::string& out) {
  append_trace_message("assistant", turn.text, out);
  if (!turn.reasoning.empty()) {
    append_trace_field("reasoning_content", turn.reasoning, out);
  }
  out += train ? "" : ",\"train\":false";
  for (const TraceCall& call : turn.calls) {
    out += &call == &turn.calls.front() ? ",\"tool_calls\":[" : ",";
    out += R"({"type":"function")";
    append_trace_field("id", call.id, out);
    out += R"(,"function":{"name":")" + call.name + '"';
    append_trace_field("arguments", call.arguments, out);
    out += "}}";
  }
  out += turn.calls.empty() ? "}" : "]}";
}

void append_outputs(const TraceTurn& turn, std::string& out) {
  for (const TraceCall& call : turn.calls) {
    append_trace_message("tool", call.output, out);
    append_trace_field("tool_call_id", call.id, out);
    out += '}';
  }
}

std::size_t output_bytes(const TraceTurn& turn) {
  std::size_t bytes = 0;
  for (const TraceCall& call : turn.calls) {
    bytes += kMarkerBytes + call.output.size();
  }
  return bytes;
}

std::size_t bytes_of(const TraceTurn& turn) {
  std::size_t bytes = kMarkerBytes + turn.text.size() + turn.reasoning.size();
  for (const TraceCall& call : turn.calls) {
    bytes += kMarkerBytes + call.name.size() + call.arguments.size();
  }
  return bytes + output_bytes(turn);
}

std::size_t instruction_bytes(const TraceChat& chat) {
  return chat.system.size() + chat.tools.size();
}

// The last user turn before the assistant turn `at`, if there is one.
std::optional<std::size_t> request_of(const TraceChat& chat, std::size_t at) {
  for (std::size_t i = at; i > 0 && !chat.turns[at].user; --i) {
    if (chat.turns[i - 1].user) {
      return i - 1;
    }
  }
  return std::nullopt;
}

// ---- parts

class ChatSplitter {
 public:
  ChatSplitter(const TraceChat& chat, std::size_t limit)
      : turns_(chat.turns), fixed_(instruction_bytes(chat)), limit_(limit) {
    std::size_t request = 0;
    for (const TraceTurn& turn : turns_) {
      const std::size_t bytes = bytes_of(turn);
      request = turn.user ? bytes : request;
      request_bytes_.push_back(turn.user ? 0 : request);
      bytes_before_.push_back(bytes_before_.back() + bytes);
    }
  }

  std::vector<Part> parts() const {
    std::vector<Part> out;
    for (std::size_t target = next_target(0); target < turns_.size();
         target = next_target(out.back().end)) {
      const std::size_t limit = limit_for(target);
      Part part{context_for(target, limit), out.empty() ? 0 : out.back().end, target + 1};
      for (std::size_t next = next_target(part.end); next < turns_.size();
           next = next_target(part.end)) {
        if (bytes(part.context, next + 1) > std::min(limit, limit_for(next))) {
          break;
        }
        part.end = next + 1;
      }
      part.begin = std::max(part.begin, part.context);
      out.push_back(part);
    }
    return out;
  }

 private:
  std::size_t next_target(std::size_t from) const {
    while (from < turns_.size() && !is_target(turns_[from])) {
      ++from;
    }
    return from;
  }

  // Of a row with the turns [context, end).
  std::size_t bytes(std::size_t context, std::size_t end) const {
    return fixed_ + request_bytes_[context] + bytes_before_[end] - bytes_before_[context] -
           output_bytes(turns_[end - 1]);
  }

  // If the instructions and the request alone are too long, a row for each turn would not help.
  std::size_t limit_for(std::size_t target) const {
    const std::size_t repeated = fixed_ + request_bytes_[target];
    return repeated < limit_ ? limit_ : repeated + limit_ / 2;
  }

  // A turn always has the one that it responds to. Earlier turns take up to half of the free space.
  std::size_t context_for(std::size_t target, std::size_t limit) const {
    std::size_t context = target - 1;
    const std::size_t halfway = (fixed_ + request_bytes_[target] + limit) / 2;
    while (context > 0 && bytes(context - 1, target + 1) <= limit &&
           bytes(context - 1, target) + output_bytes(turns_[target - 1]) <= halfway) {
      --context;
    }
    return context;
  }

  const std::vector<TraceTurn>& turns_;
  const std::size_t fixed_;
  const std::size_t limit_;
  std::vector<std::size_t> request_bytes_;    // by turn: of request_of(), or 0
  std::vector<std::size_t> bytes_before_{0};  // by turn
};

// Digests of longer and longer lists of texts.
class Chain {
 public:
  void add(std::string_view text) {
    const Xxh128 digest = xxh3_128(as_bytes_view(text));
    bytes_.insert(bytes_.end(), digest.begin(), digest.end());
  }
  Xxh128 link() {
    const Xxh128 digest = xxh3_128(bytes_);
    bytes_.assign(digest.begin(), digest.end());
    return digest;
  }

 private:
  Bytes bytes_;  // the last digest, and those of the texts since
};

}  // namespace

void join_paragraph(std::string& to, std::string text) {
  if (text.empty()) {
    return;
  }
  // In canonical text, an escape has an odd number of backslashes before its letter.
  const auto ends_with_escape = [&] {
    const bool is_letter = to.size() > 1 && std::string_view("nrt").find(to.back()) != to.npos;
    return is_letter && (to.size() - 2 - to.find_last_not_of('\\', to.size() - 2)) % 2 == 1;
  };
  while (to.ends_with(' ') || ends_with_escape()) {
    to.resize(to.size() - (to.ends_with(' ') ? 1 : 2));
  }
  if (to.empty()) {
    to = std::move(text);
  } else {
    to += kBlankLine;
    to += text;
  }
}

std::vector<TraceChat> converse(TraceLog log, TraceCounts& counts) {
  return Assembler(std::move(log), counts).conversations();
}

std::string request_messages(TraceLog log, TraceCounts& counts) {
  const TraceChat chat = Assembler(std::move(log), counts).request();
  std::string out = "[";
  if (!chat.system.empty()) {
    append_text_message("system", chat.system, out);
  }
  for (const TraceTurn& turn : chat.turns) {
    if (turn.user) {
      append_text_message("user", turn.text, out);
    } else {
      append_assistant(turn, true, out);
      append_outputs(turn, out);
    }
  }
  return out + "]";
}

bool shorten(std::string& text, std::size_t chars_max) {
  if (chars_max == 0 || text.size() <= chars_max) {
    return false;
  }
  const std::size_t tail = chars_max / 2;
  const std::size_t head_end = count_chars(text, chars_max - tail).bytes;
  const std::string_view rest = std::string_view(text).substr(head_end);
  const std::size_t chars = count_chars(rest, rest.size()).chars;
  if (chars <= tail) {
    return false;
  }
  text.replace(head_end, count_chars(rest, chars - tail).bytes,
               strf("\\n[{} characters left out]\\n", chars - tail));
  return true;
}

bool is_row(const TraceChat& chat) {
  return std::ranges::any_of(chat.turns, &TraceTurn::user) &&
         std::ranges::any_of(chat.turns, is_target);
}

std::vector<Part> split_chat(const TraceChat& chat, std::uint64_t tokens) {
  if (tokens == 0) {
    return {{0, 0, chat.turns.size()}};
  }
  return ChatSplitter(chat, tokens * kBytesPerToken).parts();
}

TraceRow row_of(const TraceChat& chat, Part part, std::size_t number, std::size_t parts) {
  TraceRow row;
  std::string& out = row.json;
  out = R"({"messages":[)";
  if (!chat.system.empty()) {
    append_text_message("system", chat.system, out);
    ++row.messages;
  }
  std::size_t bytes = instruction_bytes(chat);
  row.instruction_tokens = bytes / kBytesPerToken;
  const auto append_turn = [&](std::size_t i) {
    const TraceTurn& turn = chat.turns[i];
    ++row.messages;
    bytes += bytes_of(turn);
    if (turn.user) {
      append_text_message("user", turn.text, out);
      return;
    }
    const bool train = turn.train && i >= part.begin;
    append_assistant(turn, train, out);
    row.calls += train ? turn.calls.size() : 0;
    if (i + 1 < part.end) {
      append_outputs(turn, out);
      row.messages += turn.calls.size();
    }
  };
  if (const std::optional<std::size_t> request = request_of(chat, part.context)) {
    append_turn(*request);
  }
  for (std::size_t i = part.context; i < part.end; ++i) {
    append_turn(i);
  }
  row.tokens = (bytes - output_bytes(chat.turns[part.end - 1])) / kBytesPerToken;
  out += ']';
  out += chat.tools.empty() ? "" : ",\"tools\":" + chat.tools;
  row.digest = xxh3_128(as_bytes_view(out));
  out += strf(R"(,"metadata":{{"format":"{}")", chat.format);
  append_trace_field("id", chat.id, out);
  append_trace_field("model", chat.model, out);
  out += strf(R"(,"part":{},"parts":{},"replacements":{})", number, parts, chat.replacements);
  if (chat.synthetic_reasoning) {
    append_trace_field("reasoning", "synthetic", out);
  }
  out += "}}";
  return row;
}

std::vector<Xxh128> beginnings(const TraceChat& chat) {
  std::vector<Xxh128> out;
  Chain chain;
  chain.add(chat.system);
  for (const TraceTurn& turn : chat.turns) {
    chain.add(turn.user ? "user" : turn.train ? "assistant" : "context");
    chain.add(turn.text);
    chain.add(turn.reasoning);
    for (const TraceCall& call : turn.calls) {
      chain.add(call.name);
      chain.add(call.arguments);
    }
    out.push_back(chain.link());
    // A log may end while a tool is at work; its continuation then has the output.
    const bool open = std::any_of(turn.calls.begin(), turn.calls.end(),
                                  [](const TraceCall& call) { return !call.answered; });
    if (!turn.calls.empty() && !(open && &turn == &chat.turns.back())) {
      for (const TraceCall& call : turn.calls) {
        chain.add(call.output);
      }
      out.push_back(chain.link());
    }
  }
  return out;
}

}  // namespace yeto::data
