// SPDX-License-Identifier: Apache-2.0
// Session logs of Codex. Each line is a record with a type and a payload; in the first versions it
// was an item alone. The model saw the records `response_item`. Those of type `event_msg` repeat
// them for the screen.
#include <charconv>

#include "yeto/base/format.h"
#include "yeto/data/traces/trace_reader.h"

namespace yeto::data {
namespace {

constexpr std::size_t kCodexTokenBytes = 4;

std::uint64_t number_in(JsonValue value) {
  const std::string_view text = value.text();
  std::uint64_t number = 0;
  std::from_chars(text.data(), text.data() + text.size(), number);
  return number;
}

std::size_t codex_tokens(std::size_t bytes) {
  return (bytes + kCodexTokenBytes - 1) / kCodexTokenBytes;
}

// `text` is plain, and has more than `tokens`.
std::string without_middle(const std::string& text, std::size_t tokens) {
  const auto is_inside = [&](std::size_t at) {
    return (static_cast<unsigned char>(text[at]) & 0xC0U) == 0x80U;
  };
  const std::size_t kept = tokens * kCodexTokenBytes;
  std::size_t head = kept / 2;
  std::size_t tail = text.size() - kept / 2;
  while (head > 0 && is_inside(head)) {
    --head;
  }
  while (is_inside(tail)) {
    ++tail;
  }
  return strf("{}…{} tokens truncated…{}", text.substr(0, head), codex_tokens(text.size() - kept),
              text.substr(tail));
}

// Codex logs a tool's whole output, but its model gets only `tokens` of it.
std::vector<std::string> as_codex_truncates(std::vector<std::string> parts, std::size_t tokens) {
  std::vector<std::string> out;
  std::size_t omitted = 0;
  for (std::string& part : parts) {
    const std::string plain = part == kMediaPlaceholder ? "" : plain_text(part);
    const std::size_t cost = codex_tokens(plain.size());
    if (cost <= tokens) {
      out.push_back(std::move(part));
    } else if (tokens > 0) {
      out.push_back(canonical_text(without_middle(plain, tokens)));
    } else {
      ++omitted;
    }
    tokens -= std::min(cost, tokens);
  }
  if (omitted > 0) {
    out.push_back(strf("[omitted {} text items ...]", omitted));
  }
  return out;
}

// Codex logs this line of its own instructions, but sends it only with a tool that is off by
// default.
void remove_checklist_line(std::string& text) {
  const std::size_t begin = text.find("\\n- If you create a checklist or task list,");
  if (begin != std::string::npos) {
    text.erase(begin, text.find("\\n", begin + 1) - begin);
  }
}

}  // namespace

void TraceReader::event(JsonValue event) {
  const std::string type = text_of(event, {"type"});
  const JsonValue payload = event.find("payload");
  const std::string shown = type == "event_msg" ? text_of(payload, {"type"}) : "";
  if (type == "response_item") {
    codex_item(payload, event.find("metadata"));
  } else if (type == "session_meta") {
    session(payload);
  } else if (type == "turn_context") {
    turn_settings(payload);
  } else if (type == "compacted") {
    codex_compaction(payload);
  } else if (type == "inter_agent_communication") {
    say(Said::kContext, payload.find("content"));
  } else if (shown == "thread_rolled_back") {
    add({.said = Said::kUndo, .turns = number_in(payload.find("num_turns"))});
    log_.broken_off = false;  // that turn is gone
  } else if (shown == "turn_aborted" || shown == "error") {
    log_.broken_off = true;
  } else if (shown == "task_complete" || shown == "turn_complete") {
    log_.broken_off = false;
  } else if (type.empty() && event.find("id") && event.find("instructions")) {
    session(event);  // the first line of an old log
  } else if (!type.empty() && !payload) {
    codex_item(event, {});
  }
}

void TraceReader::codex_item(JsonValue body, JsonValue metadata) {
  const std::uint64_t tokens = number_in(metadata.find("fallback_token_limit_override"));
  if (tokens > 0 && body.find("output")) {
    add_result(body, as_codex_truncates(output_parts(body.find("output")), tokens));
  } else if (!metadata.find("compaction_output").is(JsonKind::kTrue)) {
    item(body);
  }
  if (!empty() && log_.items.back().said == Said::kUser) {
    log_.broken_off = false;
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
    log_.model = text_of(meta, {"model"});
    log_.working_directory = text_of(meta, {"cwd"});
    add_instructions(meta.find("base_instructions"));
    add_instructions(meta.find("instructions"));
    declare(meta.find("dynamic_tools"), false);
    session_tools_ = log_.prompts.back().tools;
  }
}

// Every turn repeats the instructions. The model learns of a change from a message.
void TraceReader::turn_settings(JsonValue settings) {
  log_.model = text_of(settings, {"model"});
  if (!std::exchange(has_turn_settings_, true)) {
    if (log_.working_directory.empty()) {
      log_.working_directory = text_of(settings, {"cwd"});
    }
    for (const char* name : {"base_instructions", "developer_instructions", "user_instructions"}) {
      add_instructions(settings.find(name));
    }
  }
}

void TraceReader::add_instructions(JsonValue value) {
  std::string text =
      value.is(JsonKind::kString) ? std::string(value.text()) : text_of(value, {"text"});
  if (text_of(value.find("provenance"), {"type"}) == "model") {
    remove_checklist_line(text);
  }
  if (!is_blank(text)) {
    log_.prompts.back().instructions.push_back(std::move(text));
  }
}

void TraceReader::codex_compaction(JsonValue compaction) {
  const std::string summary = text_of(compaction, {"message"});
  const JsonValue history = compaction.find("replacement_history");
  std::vector<TraceItem>& items = log_.items;
  // Older logs have the summary as an answer, without the request for it.
  if (!empty() && items.back().said == Said::kAnswer && summary.ends_with(items.back().text)) {
    do {
      items.pop_back();
    } while (!empty() && items.back().said == Said::kReasoning);
  }
  const std::size_t before = items.size();
  add({.said = Said::kCompaction});
  if (history.is(JsonKind::kArray)) {
    set_prompt({log_.prompts.back().instructions, session_tools_});
    train_ = false;
    for (const JsonValue one : elements(history)) {
      item(one);
    }
    train_ = true;
    return;
  }
  // Without that list, Codex kept the first context and the user's requests.
  std::size_t begin = before;
  while (begin > 0 && items[begin - 1].said != Said::kCompaction) {
    --begin;
  }
  for (bool is_first = true; begin < before; ++begin) {
    is_first = is_first && items[begin].said == Said::kSystem;
    if (is_first || items[begin].said == Said::kUser) {
      add(items[begin]);
    }
  }
  add({.said = is_blank(summary) ? Said::kEncryptedSummary : Said::kContext, .text = summary});
}

}  // namespace yeto::data
