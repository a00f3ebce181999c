// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/traces/trace_file.h"

#include <algorithm>
#include <functional>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/rng.h"
#include "yeto/data/rows/agent_logs.h"
#include "yeto/data/rows/json_tree.h"
#include "yeto/data/rows/records.h"
#include "yeto/data/traces/trace_reader.h"

namespace yeto::data {
namespace {

constexpr std::uint64_t kRecordBytesMax = std::uint64_t{128} << 20;
constexpr std::uint64_t kOrdinaryRatio = 50;  // of the compression of a log, at most

// Passes each conversation of a file that can be trained to `take`.
class LogFileReader {
 public:
  using Take = std::function<Status(TraceChat)>;
  LogFileReader(const SourceFile& file, const TraceOptions& options, TraceFileReport& report,
                Take take)
      : file_(file),
        options_(options),
        report_(report),
        take_(std::move(take)),
        log_(kCodex, report.counts),
        claude_code_(report.counts) {}

  Status run() {
    YETO_TRY(file_.kind == FileKind::kJson ? read_whole() : read_lines());
    if (!log_.empty()) {
      YETO_TRY(finish(log_.take()));
    }
    for (TraceLog& log : claude_code_.take()) {
      YETO_TRY(finish(std::move(log)));
    }
    if (report_.format.empty()) {
      ++counts().dropped["not-a-trace"];
    }
    return Unit{};
  }

 private:
  TraceCounts& counts() { return report_.counts; }

  // A .json file is one value; if it is not, it may still be one a line.
  Status read_whole() {
    YETO_ASSIGN(const std::unique_ptr<ByteStream> stream,
                open_bytes(file_, expansion_allowance(kRowBytesMax)));
    std::string text;
    for (std::size_t got = 1; got > 0 && text.size() <= kRecordBytesMax;) {
      const std::size_t before = text.size();
      text.resize(before + kPiece);
      const Result<std::size_t> piece =
          stream->read({reinterpret_cast<std::uint8_t*>(text.data()) + before, kPiece});
      if (!piece) {
        return damaged(piece.error(), 1);
      }
      got = *piece;
      text.resize(before + got);
      if (text.size() < kOrdinaryRatio * stream->taken()) {  // one large document is no bomb
        stream->mark_row();
      }
    }
    if (text.size() > kRecordBytesMax) {  // a list may still be read element by element
      text = std::string();
      text.shrink_to_fit();
      YETO_TRY(read_lines());
      return format_.empty() ? too_large(file_.name) : Status(Unit{});
    }
    std::string_view whole = text;
    whole.remove_prefix(whole.starts_with("\xef\xbb\xbf") ? 3 : 0);
    if (!parse(whole)) {
      return read_lines();
    }
    const JsonValue root = tree_.root();
    if (!root.is(JsonKind::kArray)) {
      return document(root);
    }
    for (JsonValue one = root.first(); one; one = one.next()) {
      YETO_TRY(document(one));
    }
    return Unit{};
  }

  Status read_lines() {
    const Result<std::unique_ptr<Records>> records =
        open_records(file_, {kRecordBytesMax, expansion_allowance(kRowBytesMax)});
    if (!records) {
      return damaged(records.error(), 1);
    }
    std::uint64_t last = 0;
    for (;;) {
      Record record;
      const Result<bool> more = (*records)->next(record);
      if (!more) {
        return damaged(more.error(), last + 1);
      }
      if (!*more) {
        return Unit{};
      }
      last = record.number;
      if (record.too_big) {
        return too_large(strf("{}:{}", file_.name, record.number));
      }
      if (!parse(record.text)) {
        YETO_TRY(read_torn_line(repaired(record.text), record.number));
      } else if (tree_.root().is(JsonKind::kObject)) {
        YETO_TRY(document(tree_.root()));
      } else {
        bad_line(record.number);
      }
    }
  }

  // A client that crashed or met a full disk leaves a cut record, zero bytes, or no line end before
  // its next record.
  Status read_torn_line(std::string_view line, std::uint64_t number) {
    bool is_bad = false;
    std::size_t done = 0;
    const auto skip_to = [&](std::size_t end) {
      if (line.substr(done, end - done).find_first_not_of(" \t\r") != std::string_view::npos) {
        is_bad = true;
        log_.lost_record();  // in a log of Claude Code, a missing parent shows the loss
      }
    };
    constexpr std::string_view kRecordStart = "{\"";
    for (std::size_t at = 0; (at = line.find(kRecordStart, at)) != std::string_view::npos;) {
      const std::size_t size = parse_first(line.substr(at));
      const std::size_t before = line.substr(0, at).find_last_not_of(' ');
      const bool may_be_member =  // of the cut record
          before != std::string_view::npos &&
          std::string_view(":,[").find(line[before]) != std::string_view::npos;
      if (size > 0 && (!may_be_member || !log_format_of(tree_.root()).empty())) {
        skip_to(at);
        ++counts().noted["recovered-record"];
        YETO_TRY(document(tree_.root()));
        done = at + size;
      }
      at += std::max<std::size_t>(size, 1);
    }
    skip_to(line.size());
    if (is_bad) {
      bad_line(number);
    }
    return Unit{};
  }

  // Parses the value that `text` begins with, and returns its size; 0 if it is not whole.
  std::size_t parse_first(std::string_view text) {
    const std::optional<JsonFault> fault = tree_.parse(text);
    return !fault ? text.size() : tree_.parse(text.substr(0, fault->at)) ? 0 : fault->at;
  }

  static Status too_large(std::string where) {
    return fail(ErrorCode::kData,
                strf("a record of this log is larger than {} MiB", kRecordBytesMax >> 20),
                std::move(where), "shorten or remove that record, or leave the file out");
  }

  // Tools print bytes that are no text; such characters are replaced.
  bool parse(std::string_view text) {
    std::optional<JsonFault> fault = tree_.parse(text);
    if (fault && fault->encoding) {
      repaired_ = repaired(text);
      fault = tree_.parse(repaired_);
      if (!fault) {
        ++counts().noted["repaired-text"];
      }
    }
    return !fault;
  }

  // A packed file that is cut short, or one that is no UTF-8: what came before counts.
  Status damaged(const Error& error, std::uint64_t line) {
    if (error.code != ErrorCode::kData || is_expansion_error(error)) {
      return fail(error);
    }
    bad_line(line);
    return Unit{};
  }

  void bad_line(std::uint64_t number) {
    if (counts().bad_lines++ < kLinesListed) {
      counts().first_bad_lines.push_back(number);
    }
  }

  // A trajectory, or one record of the file's log. Not every record shows whose log it is.
  Status document(JsonValue root) {
    const std::string_view format = log_format_of(root);
    if (format_.empty()) {
      YETO_TRY(refuse_other_log(root, file_.name));
      format_ = format;
    }
    if (format == kAtifLog) {
      return trajectory(root);
    }
    if (format == kClaudeCodeLog) {
      claude_code_.record(root);
    } else if (format == kCodexLog || format_ == kCodexLog) {
      log_.event(root);
    }
    return Unit{};
  }

  Status trajectory(JsonValue root) {
    TraceReader reader("atif", counts());
    reader.trajectory(root);
    YETO_TRY(finish(reader.take()));
    const JsonValue inner = root.find("subagent_trajectories");
    for (JsonValue one = inner.is(JsonKind::kArray) ? inner.first() : JsonValue(); one;
         one = one.next()) {
      YETO_TRY(trajectory(one));
    }
    return Unit{};
  }

  Status finish(TraceLog log) {
    report_.format = log.format;
    const bool failed = log.success == false && !options_.include_failures;
    const bool cut = log.broken_off && !options_.include_failures;
    log.broken_off = cut;
    for (TraceChat& chat : converse(std::move(log), counts())) {
      if (const std::string_view reason = reason_against(chat, failed, cut); !reason.empty()) {
        ++counts().dropped[std::string(reason)];
        continue;
      }
      for (TraceTurn& turn : chat.turns) {
        turn.reasoning = options_.keep_reasoning ? std::move(turn.reasoning) : std::string();
      }
      YETO_TRY(take_(std::move(chat)));
    }
    return Unit{};
  }

  static std::string_view reason_against(const TraceChat& chat, bool failed, bool cut) {
    const bool answered = !chat.turns.empty() && chat.turns.front().by_client;
    return failed         ? "failed"
           : is_row(chat) ? ""
           : cut          ? "failed"
           : answered     ? "no-user-text"
                          : "no-assistant-text";
  }

  static constexpr std::size_t kPiece = std::size_t{1} << 20;

  const SourceFile& file_;
  const TraceOptions& options_;
  TraceFileReport& report_;
  const Take take_;
  std::string_view format_;  // of the first record that shows one
  TraceReader log_;          // of Codex
  ClaudeCodeReader claude_code_;
  JsonTree tree_;
  std::string repaired_;
};

// ---- redaction

template <class F>
void each_chat_text(TraceChat& chat, F f) {
  f(chat.system);
  f(chat.id);
  for (DeclaredTool& tool : chat.declared) {
    f(tool.name);
    f(tool.json);
  }
  for (TraceTurn& turn : chat.turns) {
    f(turn.text);
    f(turn.reasoning);
    for (TraceCall& call : turn.calls) {
      f(call.name);
      f(call.arguments);
      f(call.output);
    }
  }
}

// A stand-in may have replaced a quote where JSON stands within a text.
void remove_broken_json(TraceChat& chat, TraceCounts& counts) {
  JsonTree tree;
  const auto is_broken = [&](const std::string& json) {
    const bool broken = tree.parse(json) || !tree.root().is(JsonKind::kObject);
    if (broken) {
      ++counts.noted["broken-by-redaction"];
    }
    return broken;
  };
  std::erase_if(chat.declared, [&](const DeclaredTool& tool) { return is_broken(tool.json); });
  for (TraceTurn& turn : chat.turns) {
    for (TraceCall& call : turn.calls) {
      if (is_broken(plain_text(call.arguments))) {
        call.arguments = "{}";
        turn.train = false;
      }
    }
  }
}

// Differs between sessions, so that a model has to copy a name from its context, and depends on
// nothing that is redacted.
std::uint64_t stand_in_seed(std::string id, std::size_t turns,
                            std::shared_ptr<const SecretRules> rules) {
  Redactor(std::move(rules), 0).redact(id);
  std::uint64_t seed = turns;
  for (const std::uint8_t byte : xxh3_128(as_bytes_view(id))) {
    seed = mix64(seed + byte);
  }
  return seed;
}

// False if the conversation is dropped.
bool redact_chat(TraceChat& chat, const std::string& own_id, const TraceTools& tools,
                 TraceCounts& counts) {
  if (tools.rules == nullptr) {
    return true;
  }
  Redactor redactor(tools.rules, stand_in_seed(own_id, chat.turns.size(), tools.rules));
  each_chat_text(chat, [&](std::string& text) { redactor.redact(text); });
  if (!redactor.counts().empty()) {
    each_chat_text(chat, [&](std::string& text) { redactor.redact_known(text); });
    remove_broken_json(chat, counts);
  }
  for (const auto& [kind, count] : redactor.counts()) {
    counts.redacted[kind] += count;
    chat.replacements += count;
  }
  if (redactor.gave_up() || !is_row(chat)) {
    ++counts.dropped[redactor.gave_up() ? "redaction-gave-up" : "no-assistant-text"];
    return false;
  }
  return true;
}

// ---- rows

Status convert_chat(TraceChat chat, const TraceTools& tools, const ToolCatalog& catalog,
                    const SessionTree& sessions, ConvertedFile& out) {
  const TraceOptions& options = tools.options;
  TraceCounts& counts = out.report.counts;
  const std::uint64_t copies = options.dedup ? sessions.mark_copies(chat, out.report.name) : 0;
  if (!is_row(chat)) {
    ++counts.dropped["duplicate"];
    return Unit{};
  }
  if (copies > 0) {
    counts.noted["copied-turn"] += copies;
  }
  const std::string own_id = std::exchange(chat.id, sessions.root(chat.id));
  ConvertedChat made;
  if (options.dedup) {  // before redaction: a log and its continuation get different stand-ins
    made.beginnings = beginnings(chat);
  }
  if (!redact_chat(chat, own_id, tools, counts)) {
    return Unit{};
  }
  for (TraceTurn& turn : chat.turns) {
    for (TraceCall& call : turn.calls) {
      if (shorten(call.output, options.output_chars_max)) {
        ++counts.noted["shortened-output"];
      }
    }
  }
  if (chat.id.empty()) {
    chat.id = hex(beginnings(chat).back());
  }
  if (tools.rationales != nullptr) {
    YETO_TRY(tools.rationales->fill(chat, counts));
  }
  counts.without_prompt += chat.has_instructions ? 0 : 1;
  counts.without_tools += chat.has_all_tools || !catalog.given.empty() ? 0 : 1;
  chat.tools = catalog.tools_for(tool_use(chat));
  const std::vector<Part> parts = split_chat(chat, options.part_tokens);
  for (std::size_t i = 0; i < parts.size(); ++i) {
    made.rows.push_back(row_of(chat, parts[i], i + 1, parts.size()));
  }
  out.chats.push_back(std::move(made));
  return Unit{};
}

}  // namespace

Result<FileSurvey> survey_file(const SourceFile& file, const TraceTools& tools) {
  FileSurvey out;
  TraceFileReport unused;
  const auto take = [&](TraceChat chat) -> Status {
    ChatHistory history = history_of(chat, file.name);
    // The names of arguments reach other rows.
    if (redact_chat(chat, history.id, tools, unused.counts)) {
      out.uses.push_back(tool_use(chat));
      out.histories.push_back(std::move(history));
    }
    return Unit{};
  };
  YETO_TRY(LogFileReader(file, tools.options, unused, take).run());
  return out;
}

Result<ConvertedFile> convert_file(const SourceFile& file, const TraceTools& tools,
                                   const ToolCatalog& catalog, const SessionTree& sessions) {
  ConvertedFile out;
  out.report.name = file.name;
  const auto take = [&](TraceChat chat) {
    return convert_chat(std::move(chat), tools, catalog, sessions, out);
  };
  YETO_TRY(LogFileReader(file, tools.options, out.report, take).run());
  return out;
}

}  // namespace yeto::data
