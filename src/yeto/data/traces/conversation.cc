// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/traces/conversation.h"

#include <algorithm>
#include <unordered_map>
#include <unordered_set>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/data/rows/json_tree.h"

namespace yeto::data {
namespace {

constexpr std::string_view kBlankLine = "\\n\\n";
constexpr std::string_view kNoOutput = "(no output recorded)";
constexpr std::uint64_t kBytesPerToken = 4;
constexpr std::size_t kBytesOfNames = 256;  // more than the fields around a message's text have

void join(std::string& to, std::string text) {
  if (to.empty()) {
    to = std::move(text);
  } else if (!text.empty()) {
    to += kBlankLine;
    to += text;
  }
}

// ---- echoes

std::string trimmed(std::string_view canonical) {
  const std::string plain = plain_text(canonical);
  const std::size_t begin = std::min(plain.find_first_not_of(" \t\r\n"), plain.size());
  return plain.substr(begin, plain.find_last_not_of(" \t\r\n") + 1 - begin);
}

// Programs write some messages twice, once for the model and once for the screen.
void drop_echoes(std::vector<TraceItem>& items) {
  const auto is_echo = [](const TraceItem& item) { return item.echo; };
  const auto echoes = static_cast<std::size_t>(std::count_if(items.begin(), items.end(), is_echo));
  if (echoes > 0 && echoes < items.size()) {
    std::unordered_set<std::string> known;
    for (const TraceItem& item : items) {
      if (!item.echo && item.said != Said::kCall && item.said != Said::kResult) {
        known.insert(trimmed(item.text));
      }
    }
    std::erase_if(items, [&](const TraceItem& item) {
      return item.echo && item.said != Said::kUndo && known.contains(trimmed(item.text));
    });
  }
  std::erase_if(items, [](const TraceItem& item) { return item.said == Said::kKnown; });
}

// ---- turns

class Assembler {
 public:
  Assembler(TraceChat& chat, TraceCounts& counts) : chat_(chat), counts_(counts) {}

  void take(TraceItem item) {
    switch (item.said) {
      case Said::kSystem:
        if (chat_.turns.empty()) {
          join(chat_.system, std::move(item.text));
        } else {
          ++counts_.noted["later-context"];
        }
        break;
      case Said::kUser:
        chat_.turns.push_back({.user = true, .text = std::move(item.text)});
        break;
      case Said::kAnswer:
        join(answering(item).text, std::move(item.text));
        break;
      case Said::kReasoning:
        join(answering(item).reasoning, std::move(item.text));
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
      case Said::kKnown:
        break;
    }
  }

  void finish() {
    // Interrupted while it thought. For one empty answer data/rows would refuse the whole row.
    const std::size_t silent = std::erase_if(chat_.turns, [](const TraceTurn& turn) {
      return !turn.user && turn.calls.empty() && trimmed(turn.text).empty();
    });
    if (silent > 0) {
      counts_.noted["empty-answer"] += silent;
    }
    for (TraceTurn& turn : chat_.turns) {
      for (TraceCall& call : turn.calls) {
        if (!call.answered) {
          ++counts_.noted["call-without-result"];
          call.output = kNoOutput;
        }
      }
    }
    while (!chat_.turns.empty() && chat_.turns.back().user) {
      chat_.turns.pop_back();
      ++counts_.noted["unanswered"];
    }
    join_users();
  }

 private:
  struct Place {
    std::size_t turn = 0;
    std::size_t call = 0;
  };

  // The assistant's turn that the item belongs to. What follows a call's output is a new one, and
  // so is text after a call, for the output stands between them.
  TraceTurn& answering(const TraceItem& item) {
    const bool is_call = item.said == Said::kCall;
    const auto closed = [&](const TraceTurn& turn) {
      return turn.user || turn.train != item.train ||
             std::any_of(turn.calls.begin(), turn.calls.end(),
                         [&](const TraceCall& call) { return call.answered || !is_call; });
    };
    if (chat_.turns.empty() || closed(chat_.turns.back())) {
      chat_.turns.push_back({.train = item.train});
    }
    return chat_.turns.back();
  }

  void call(TraceItem item) {
    TraceTurn& turn = answering(item);
    ++calls_;
    if (item.id.empty()) {
      item.id = strf("call_{}", calls_);
    }
    open_[item.id] = {chat_.turns.size() - 1, turn.calls.size()};
    turn.calls.push_back(
        {std::move(item.id), std::move(item.name), std::move(item.text), "", false});
  }

  void result(TraceItem item) {
    TraceCall* const call = item.id.empty() ? last_open() : find_open(item.id);
    if (call == nullptr) {
      ++counts_.dropped["result-without-call"];
      return;
    }
    call->output = std::move(item.text);
    call->answered = true;
    open_.erase(call->id);
  }

  TraceCall* find_open(const std::string& id) {
    const auto found = open_.find(id);
    return found == open_.end() ? nullptr
                                : &chat_.turns[found->second.turn].calls[found->second.call];
  }
  // Of the last turn: results without a name follow their calls.
  TraceCall* last_open() {
    if (chat_.turns.empty()) {
      return nullptr;
    }
    std::vector<TraceCall>& calls = chat_.turns.back().calls;
    const auto found = std::find_if(calls.begin(), calls.end(),
                                    [](const TraceCall& call) { return !call.answered; });
    return found == calls.end() ? nullptr : &*found;
  }

  void undo(std::uint64_t turns) {
    std::size_t cut = chat_.turns.size();
    for (std::size_t i = chat_.turns.size(); i > 0 && turns > 0; --i) {
      if (chat_.turns[i - 1].user) {
        cut = i - 1;
        --turns;
        ++counts_.noted["taken-back"];
      }
    }
    chat_.turns.resize(cut);
    std::erase_if(open_, [&](const auto& entry) { return entry.second.turn >= cut; });
  }

  // Many templates want the sides to take turns.
  void join_users() {
    std::vector<TraceTurn> joined;
    for (TraceTurn& turn : chat_.turns) {
      if (turn.user && !joined.empty() && joined.back().user) {
        join(joined.back().text, std::move(turn.text));
      } else {
        joined.push_back(std::move(turn));
      }
    }
    chat_.turns = std::move(joined);
  }

  TraceChat& chat_;
  TraceCounts& counts_;
  std::unordered_map<std::string, Place> open_;  // calls whose output is still to come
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

void append_assistant(const TraceTurn& turn, std::string& out) {
  append_trace_message("assistant", turn.text, out);
  if (!turn.reasoning.empty()) {
    append_trace_field("reasoning_content", turn.reasoning, out);
  }
  out += turn.train ? "" : ",\"train\":false";
  for (const TraceCall& call : turn.calls) {
    out += &call == &turn.calls.front() ? ",\"tool_calls\":[" : ",";
    out += R"({"type":"function")";
    append_trace_field("id", call.id, out);
    out += R"(,"function":{"name":")" + call.name + '"';
    append_trace_field("arguments", call.arguments, out);
    out += "}}";
  }
  out += turn.calls.empty() ? "}" : "]}";
  for (const TraceCall& call : turn.calls) {
    append_trace_message("tool", call.output, out);
    append_trace_field("tool_call_id", call.id, out);
    out += '}';
  }
}

std::size_t bytes_of(const TraceTurn& turn) {
  std::size_t bytes = turn.text.size() + turn.reasoning.size();
  for (const TraceCall& call : turn.calls) {
    bytes += call.name.size() + call.arguments.size() + call.output.size();
  }
  return bytes;
}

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

TraceChat converse(TraceLog log, TraceCounts& counts) {
  TraceChat chat;
  chat.format = log.format;
  chat.id = std::move(log.id);
  chat.model = std::move(log.model);
  chat.tools = std::move(log.tools);
  drop_echoes(log.items);
  Assembler assembler(chat, counts);
  for (TraceItem& item : log.items) {
    assembler.take(std::move(item));
  }
  assembler.finish();
  return chat;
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

std::vector<Part> split_at_users(const TraceChat& chat, std::uint64_t tokens) {
  const std::size_t fixed = chat.system.size() + chat.tools.size();
  std::vector<Part> parts{{0, chat.turns.size()}};
  std::size_t bytes = fixed;   // of the part
  std::size_t last_user = 0;   // where it could be cut
  std::size_t since_user = 0;  // bytes from there on
  for (std::size_t i = 0; i < chat.turns.size(); ++i) {
    if (chat.turns[i].user) {
      last_user = i;
      since_user = 0;
    }
    const std::size_t more = bytes_of(chat.turns[i]);
    bytes += more;
    since_user += more;
    if (tokens > 0 && bytes > tokens * kBytesPerToken && last_user > parts.back().begin) {
      parts.back().end = last_user;
      parts.push_back({last_user, chat.turns.size()});
      bytes = fixed + since_user;
    }
  }
  return parts;
}

bool is_row(const TraceChat& chat, Part part) {
  bool found[2] = {false, false};
  for (std::size_t i = part.begin; i < part.end; ++i) {
    const TraceTurn& turn = chat.turns[i];
    found[turn.user ? 0 : 1] |= !is_blank(turn.text) && turn.train;
  }
  return found[0] && found[1];
}

TraceRow row_of(const TraceChat& chat, Part part, std::size_t number, std::size_t parts) {
  TraceRow row;
  std::string& out = row.json;
  std::size_t bytes = chat.system.size() + chat.tools.size();
  for (std::size_t i = part.begin; i < part.end; ++i) {
    bytes += bytes_of(chat.turns[i]) + kBytesOfNames * (1 + chat.turns[i].calls.size());
  }
  out.reserve(bytes + kBytesOfNames);
  out = R"({"messages":[)";
  if (!chat.system.empty()) {
    append_trace_message("system", chat.system, out);
    out += '}';
  }
  row.messages = chat.system.empty() ? 0 : 1;
  for (std::size_t i = part.begin; i < part.end; ++i) {
    row.messages += 1 + chat.turns[i].calls.size();
    row.calls += chat.turns[i].calls.size();
    if (chat.turns[i].user) {
      append_trace_message("user", chat.turns[i].text, out);
      out += '}';
    } else {
      append_assistant(chat.turns[i], out);
    }
  }
  out += ']';
  out += chat.tools.empty() ? "" : ",\"tools\":" + chat.tools;
  row.digest = xxh3_128(as_bytes_view(out));
  out += strf(R"(,"metadata":{{"format":"{}")", chat.format);
  append_trace_field("id", chat.id, out);
  append_trace_field("model", chat.model, out);
  out += strf(R"(,"part":{},"parts":{})", number, parts);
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
    chain.add(turn.user ? "user" : "assistant");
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
