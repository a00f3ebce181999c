// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/traces/trace_file.h"

#include <algorithm>
#include <utility>

#include "yeto/data/rows/json_tree.h"
#include "yeto/data/rows/records.h"
#include "yeto/data/traces/trace_reader.h"

namespace yeto::data {
namespace {

constexpr std::uint64_t kLineBytesMax = std::uint64_t{1} << 30;
constexpr std::uint64_t kOrdinaryRatio = 50;  // of the compression of a log, at most

bool is_atif(JsonValue value) {
  return value.find("schema_version").text().starts_with("ATIF") ||
         value.find("steps").is(JsonKind::kArray);
}

// All conversations of one file.
class FileConverter {
 public:
  FileConverter(const SourceFile& file, const TraceTools& tools)
      : file_(file), tools_(tools), log_("codex", out_.report.counts) {
    out_.report.name = file.name;
  }

  Result<ConvertedFile> run() {
    YETO_TRY(file_.kind == FileKind::kJson ? read_whole() : read_lines());
    if (!log_.empty()) {
      YETO_TRY(finish(log_.take()));
    }
    if (out_.report.format.empty()) {
      ++counts().dropped["not-a-trace"];
    }
    return std::move(out_);
  }

 private:
  TraceCounts& counts() { return out_.report.counts; }

  // A .json file is one value; if it is not, it may still be one a line.
  Status read_whole() {
    YETO_ASSIGN(const std::unique_ptr<ByteStream> stream,
                open_bytes(file_, expansion_allowance(kRowBytesMax)));
    std::string text;
    for (std::size_t got = 1; got > 0 && text.size() <= kLineBytesMax;) {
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
    std::string_view whole = text;
    whole.remove_prefix(whole.starts_with("\xef\xbb\xbf") ? 3 : 0);
    if (whole.size() > kLineBytesMax || !parse(whole)) {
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
        open_records(file_, {kLineBytesMax, expansion_allowance(kRowBytesMax)});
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
      if (record.too_big || !parse(record.text) || !tree_.root().is(JsonKind::kObject)) {
        bad_line(record.number);
        continue;
      }
      YETO_TRY(document(tree_.root()));
    }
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

  // A trajectory, lists of events at the top or one level down, or one event of the file's log.
  Status document(JsonValue root) {
    if (is_atif(root)) {
      return trajectory(root);
    }
    bool any = false;
    const auto events_of = [&](JsonValue holder) -> Status {
      const JsonValue events = holder.find("events");
      if (!events.is(JsonKind::kArray)) {
        return Unit{};
      }
      any = true;
      TraceReader reader("events", counts());
      for (JsonValue one = events.first(); one; one = one.next()) {
        reader.event(one);
      }
      reader.about(holder);
      return finish(reader.take());
    };
    YETO_TRY(events_of(root));
    for (JsonValue name = any ? JsonValue() : root.first(); name && root.is(JsonKind::kObject);
         name = name.next().next()) {
      const JsonValue member = name.next();
      YETO_TRY(events_of(member));
      for (JsonValue one = member.is(JsonKind::kArray) ? member.first() : JsonValue(); one;
           one = one.next()) {
        YETO_TRY(events_of(one));
      }
    }
    if (!any) {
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
    const TraceOptions& options = tools_.options;
    out_.report.format = log.format;
    const bool failed = log.success == false && !options.include_failures;
    const bool cut = log.broken_off && !options.include_failures;
    if (cut) {
      log.items.push_back({.said = Said::kUndo, .turns = 1});
    }
    TraceChat chat = converse(std::move(log), counts());
    if (const std::string_view reason = reason_against(chat, failed, cut); !reason.empty()) {
      ++counts().dropped[std::string(reason)];
      return Unit{};
    }
    for (TraceTurn& turn : chat.turns) {
      turn.reasoning = options.keep_reasoning ? std::move(turn.reasoning) : std::string();
    }
    if (tools_.rules != nullptr && !redact(chat)) {
      ++counts().dropped["redaction-gave-up"];
      return Unit{};
    }
    for (TraceTurn& turn : chat.turns) {
      for (TraceCall& call : turn.calls) {
        if (shorten(call.output, options.output_chars_max)) {
          ++counts().noted["shortened-output"];
        }
      }
    }
    ConvertedChat made;
    if (options.dedup) {
      made.beginnings = beginnings(chat);
    }
    if (tools_.rationales != nullptr) {
      YETO_TRY(tools_.rationales->fill(chat, counts()));
    }
    const std::vector<Part> parts = split_at_users(chat, options.part_tokens);
    for (std::size_t i = 0; i < parts.size(); ++i) {
      if (is_row(chat, parts[i])) {
        made.rows.push_back(row_of(chat, parts[i], i + 1, parts.size()));
      }
    }
    out_.chats.push_back(std::move(made));
    return Unit{};
  }

  static std::string_view reason_against(const TraceChat& chat, bool failed, bool cut) {
    const bool answered = std::any_of(
        chat.turns.begin(), chat.turns.end(),
        [](const TraceTurn& turn) { return !turn.user && turn.train && !is_blank(turn.text); });
    return failed                                 ? "failed"
           : is_row(chat, {0, chat.turns.size()}) ? ""
           : cut                                  ? "failed"
           : answered                             ? "no-user-text"
                                                  : "no-assistant-text";
  }

  // False if a pattern gave up, so that nothing can be said about the text.
  bool redact(TraceChat& chat) {
    Redactor redactor(tools_.rules);
    each_text(chat, [&](std::string& text) { redactor.redact(text); });
    if (!redactor.counts().empty()) {
      each_text(chat, [&](std::string& text) { redactor.redact_known(text); });
      mend(chat);
    }
    for (const auto& [kind, count] : redactor.counts()) {
      counts().redacted[kind] += count;
    }
    return !redactor.gave_up();
  }

  template <class F>
  static void each_text(TraceChat& chat, F f) {
    f(chat.system);
    f(chat.tools);
    f(chat.id);
    for (TraceTurn& turn : chat.turns) {
      f(turn.text);
      f(turn.reasoning);
      for (TraceCall& call : turn.calls) {
        f(call.arguments);
        f(call.output);
      }
    }
  }

  // A mark may have taken a quote with it where JSON stands within a text.
  void mend(TraceChat& chat) {
    JsonTree tree;
    if (!chat.tools.empty() && tree.parse(chat.tools)) {
      chat.tools.clear();
    }
    for (TraceTurn& turn : chat.turns) {
      for (TraceCall& call : turn.calls) {
        const std::string plain = plain_text(call.arguments);
        if (tree.parse(plain) || !tree.root().is(JsonKind::kObject)) {
          call.arguments = R"({\"input\":\"<redacted:arguments>\"})";
        }
      }
    }
  }

  static constexpr std::size_t kPiece = std::size_t{1} << 20;

  const SourceFile& file_;
  const TraceTools& tools_;
  ConvertedFile out_;
  TraceReader log_;  // of a file that is one log
  JsonTree tree_;
  std::string repaired_;
};

}  // namespace

Result<ConvertedFile> convert_file(const SourceFile& file, const TraceTools& tools) {
  return FileConverter(file, tools).run();
}

}  // namespace yeto::data
