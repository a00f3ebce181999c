// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/traces/convert.h"

#include <algorithm>
#include <deque>
#include <future>
#include <iterator>
#include <optional>
#include <set>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/output_file.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/data/rows/glob.h"
#include "yeto/data/rows/local_files.h"
#include "yeto/data/traces/row_file.h"
#include "yeto/data/traces/trace_file.h"

namespace yeto::data {
namespace {

namespace fs = std::filesystem;

constexpr std::size_t kFilesShown = 20;
constexpr OutputMark kReportMark{R"("yeto.traces/1")"};

// ---- files

bool is_log_name(std::string_view name) {
  const std::string suffix = data_suffix(name);
  return suffix.starts_with(".json") || suffix.starts_with(".ndjson");
}

Status find_logs(const std::string& input, const fs::path& out, std::vector<SourceFile>& files) {
  std::error_code error;
  std::vector<std::string> names{input};
  if (!fs::exists(input, error)) {
    return fail(ErrorCode::kNotFound, "there is no such file or folder", input,
                "Codex keeps its logs in ~/.codex/sessions, and Claude Code in ~/.claude/projects");
  }
  if (fs::is_directory(input, error)) {
    YETO_ASSIGN(names, files_below(input));
    std::erase_if(names, [](const std::string& name) { return !is_log_name(name); });
    for (std::string& name : names) {
      name = (fs::path(input) / name).string();
    }
  } else if (!is_log_name(input)) {
    return fail(ErrorCode::kConfig,
                "a log file must end in .jsonl or .json, optionally followed by .gz or .zst",
                input);
  }
  for (const std::string& name : names) {
    if (!fs::equivalent(name, out, error)) {  // a second run must not read the rows of the first
      YETO_ASSIGN(SourceFile file, file_named(name, name));
      files.push_back(std::move(file));
    }
  }
  return Unit{};
}

// Reads files side by side and takes the results in their order; at most `threads` are in memory.
// No two reads with the same `thread` run at once.
template <class Read, class Take>
Status for_each_log(const std::vector<SourceFile>& files, const TraceOptions& options,
                    std::size_t threads, Read read, Take take) {
  std::deque<std::future<decltype(read(files.front(), 0))>> running;
  for (std::size_t next = 0; next < files.size() || !running.empty();) {
    if (next < files.size() && running.size() < threads) {
      running.push_back(std::async(std::launch::async, [&, next] {
        const bridge::CancelScope scope(options.cancelled);
        return read(files[next], next % threads);
      }));
      ++next;
      continue;
    }
    auto result = running.front().get();
    running.pop_front();
    if (options.cancelled()) {
      return fail(ErrorCode::kClosed, "interrupted; nothing was written");
    }
    YETO_TRY(result);
    YETO_TRY(take(std::move(*result)));
  }
  return Unit{};
}

// ---- duplicates

// What is known of a row that was written.
struct WrittenRow {
  std::size_t file = 0;
  std::size_t chat = 0;  // over all files
  Xxh128 digest{};
  std::uint64_t messages = 0;
  std::uint64_t calls = 0;
  LongestRow length;
};

class Conversion {
 public:
  Conversion(const TraceOptions& options, RowFile rows, ToolCounts tools)
      : options_(options), rows_(std::move(rows)) {
    report_.tools = tools;
  }

  Status take(ConvertedFile file) {
    for (ConvertedChat& chat : file.chats) {
      for (const TraceRow& row : chat.rows) {
        YETO_TRY(rows_.add(row.json));
        written_.push_back({report_.files.size(),
                            wholes_.size(),
                            row.digest,
                            row.messages,
                            row.calls,
                            {row.tokens, row.instruction_tokens}});
      }
      wholes_.push_back(chat.beginnings.empty() ? Xxh128{} : chat.beginnings.back());
      if (!chat.beginnings.empty()) {
        beginnings_.insert(beginnings_.end(), chat.beginnings.begin(), chat.beginnings.end() - 1);
      }
    }
    report_.files.push_back(std::move(file.report));
    return Unit{};
  }

  Result<TracesReport> finish(const std::optional<OutputFile>& report_file) {
    const std::vector<bool> keep = choose();
    for (const TraceFileReport& file : report_.files) {
      add(file.counts, report_.total);
    }
    if (report_file) {
      YETO_TRY(report_file->write(report_json(report_), 0600));
    }
    if (options_.strict && report_.total.bad_lines > 0) {
      return fail(bad_lines_error());
    }
    if (report_.total.rows == 0) {
      return fail(ErrorCode::kData, "the logs produced no training rows\n" + report_text(report_),
                  "", "docs/data/traces.md explains the reasons");
    }
    YETO_TRY(rows_.publish(keep));
    return std::move(report_);
  }

 private:
  // Leaves out conversations that are the beginning of another one, and rows that are equal to an
  // earlier one; counts the others.
  std::vector<bool> choose() {
    std::vector<bool> keep(written_.size(), true);
    std::sort(beginnings_.begin(), beginnings_.end());
    std::vector<bool> repeated(wholes_.size());
    std::set<Xxh128> seen;
    for (std::size_t i = 0; i < wholes_.size() && options_.dedup; ++i) {
      repeated[i] = !seen.insert(wholes_[i]).second ||
                    std::binary_search(beginnings_.begin(), beginnings_.end(), wholes_[i]);
    }
    seen.clear();
    for (std::size_t i = 0; i < written_.size(); ++i) {
      const WrittenRow& row = written_[i];
      keep[i] = !options_.dedup || (!repeated[row.chat] && seen.insert(row.digest).second);
      TraceCounts& counts = report_.files[row.file].counts;
      if (!keep[i]) {
        ++counts.dropped["duplicate"];
        continue;
      }
      ++counts.rows;
      counts.messages += row.messages;
      counts.calls += row.calls;
      if (options_.part_tokens > 0 && row.length.tokens > options_.part_tokens) {
        ++counts.noted["too-long"];
        report_.longest = row.length.tokens > report_.longest.tokens ? row.length : report_.longest;
      }
    }
    return keep;
  }

  static void add(const TraceCounts& from, TraceCounts& to) {
    to.rows += from.rows;
    to.messages += from.messages;
    to.calls += from.calls;
    to.encrypted += from.encrypted;
    to.without_prompt += from.without_prompt;
    to.without_tools += from.without_tools;
    to.bad_lines += from.bad_lines;
    for (const auto& [counts, sums] :
         {std::pair(&from.dropped, &to.dropped), std::pair(&from.noted, &to.noted),
          std::pair(&from.redacted, &to.redacted)}) {
      for (const auto& [name, count] : *counts) {
        (*sums)[name] += count;
      }
    }
  }

  Error bad_lines_error() const {
    Error error{ErrorCode::kData,
                strf("{} lines are invalid and --strict is set", report_.total.bad_lines), "",
                "fix them, or remove --strict to skip them"};
    for (const TraceFileReport& file : report_.files) {
      if (!file.counts.first_bad_lines.empty() && error.where.empty()) {
        error.where = strf("{}:{}", file.name, file.counts.first_bad_lines.front());
      }
    }
    return error;
  }

  const TraceOptions& options_;
  RowFile rows_;
  std::vector<WrittenRow> written_;
  std::vector<Xxh128> wholes_;      // by conversation
  std::vector<Xxh128> beginnings_;  // of all conversations, without their wholes
  TracesReport report_;
};

std::string counts_text(const Counts& counts) {
  std::string out;
  for (const auto& [name, count] : counts) {
    out += strf("{}{} {}", out.empty() ? "" : ", ", count, name);
  }
  return out;
}

}  // namespace

Result<TracesReport> convert_traces(const TraceOptions& options) {
  std::vector<SourceFile> files;
  for (const std::string& input : options.inputs) {
    YETO_TRY(find_logs(input, options.out, files));
  }
  if (files.empty()) {
    return fail(ErrorCode::kNotFound, "there are no .json or .jsonl files", options.inputs.front());
  }
  std::vector<DeclaredTool> given;
  if (!options.tools.empty()) {
    YETO_ASSIGN(given, read_tools_file(options.tools));
  }
  TraceTools tools{options, nullptr, nullptr};
  if (options.redact) {
    YETO_ASSIGN(tools.rules, SecretRules::make(options.redact_also));
  }
  const std::size_t threads = std::clamp<std::size_t>(options.threads, 1, files.size());
  std::vector<std::unique_ptr<Rationales>> rationales(threads);
  for (std::unique_ptr<Rationales>& one : rationales) {
    one = options.backfill_url.empty()
              ? nullptr
              : std::make_unique<Rationales>(options.backfill_url, options.backfill_model,
                                             options.api_key_env);
  }
  std::optional<OutputFile> report_file;
  if (!options.report.empty()) {
    YETO_ASSIGN(report_file, OutputFile::check(options.report, kReportMark));
  }
  YETO_ASSIGN(RowFile rows, RowFile::create(options.out));
  // A row depends on the tools and turns of other sessions, so the logs are read twice.
  ToolSurvey survey(std::move(given));
  std::vector<ChatHistory> histories;
  const auto read_survey = [&](const SourceFile& file, std::size_t) {
    return survey_file(file, tools);
  };
  const auto take_survey = [&](FileSurvey file) -> Status {
    for (const ToolUse& use : file.uses) {
      survey.add(use);
    }
    std::ranges::move(file.histories, std::back_inserter(histories));
    return Unit{};
  };
  YETO_TRY(for_each_log(files, options, threads, read_survey, take_survey));
  const ToolCatalog catalog = survey.catalog();
  const SessionTree sessions(std::move(histories));

  Conversion conversion(options, std::move(rows), catalog.counts);
  const auto read_rows = [&](const SourceFile& file, std::size_t thread) {
    return convert_file(file, {options, tools.rules, rationales[thread].get()}, catalog, sessions);
  };
  const auto take_rows = [&](ConvertedFile file) { return conversion.take(std::move(file)); };
  YETO_TRY(for_each_log(files, options, threads, read_rows, take_rows));
  return conversion.finish(report_file);
}

std::string report_text(const TracesReport& report) {
  std::string out =
      strf("{:>9} {:>9} {:>9} {:>9}  file\n", "rows", "messages", "calls", "bad lines");
  const auto line = [&](const TraceCounts& counts, std::string_view name) {
    out += strf("{:>9} {:>9} {:>9} {:>9}  {}\n", counts.rows, counts.messages, counts.calls,
                counts.bad_lines, name);
  };
  // A line that stands for one file would save nothing.
  const std::size_t shown =
      report.files.size() > kFilesShown + 1 ? kFilesShown : report.files.size();
  for (std::size_t i = 0; i < shown; ++i) {
    line(report.files[i].counts, report.files[i].name);
  }
  if (report.files.size() > shown) {
    out += strf("{:>39}  … and {} more; --report lists all\n", "", report.files.size() - shown);
  }
  line(report.total, "total");
  const auto more = [&](std::string_view what, const std::string& counts) {
    out += counts.empty() ? "" : strf("{}: {}\n", what, counts);
  };
  if (const auto [given, known, inferred] = report.tools; given + known + inferred > 0) {
    more("tools", strf("{} given, {} known, {} inferred", given, known, inferred));
  }
  more("dropped", counts_text(report.total.dropped));
  more("noted", counts_text(report.total.noted));
  more("redacted", counts_text(report.total.redacted));
  more("encrypted reasoning",
       report.total.encrypted == 0 ? "" : strf("{}", report.total.encrypted));
  const auto warn = [&](std::uint64_t count, std::string_view what) {
    out += count == 0 ? "" : strf("warning: {}: {}\n", what, count);
  };
  warn(report.total.without_prompt, "conversations whose log lacks the client's system prompt");
  warn(report.total.without_tools,
       "conversations whose log lacks the client's tools (give them with --tools)");
  if (report.longest.tokens > 0) {
    out += strf(
        "warning: --max-tokens-hint is too small for {} of {} rows; the longest has about {} "
        "tokens, {} of them instructions and tools\n",
        report.total.noted.at("too-long"), report.total.rows, report.longest.tokens,
        report.longest.instruction_tokens);
  }
  return out;
}

}  // namespace yeto::data
