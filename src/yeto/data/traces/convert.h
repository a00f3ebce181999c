// SPDX-License-Identifier: Apache-2.0
// convert_traces: logs of agents become training rows of the format `openai`, one conversation (or
// a part of one) a line. The same files and options give the same bytes on every machine and for
// any number of threads, unless reasoning is asked for.
#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <string>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/traces/trace.h"

namespace yeto::data {

struct TraceOptions {
  std::vector<std::string> inputs{};  // files, and folders with all below them
  std::filesystem::path out{};        // replaced when all went well
  std::filesystem::path report{};     // gets report_json, also if rows are refused; empty: none
  std::filesystem::path tools{};      // a JSON list of tools that all rows declare; empty: none
  bool keep_reasoning = false;
  bool include_failures = false;
  std::uint64_t output_chars_max = 0;  // of each tool output; 0: no limit
  std::uint64_t part_tokens = 0;       // about; 0: conversations stay whole
  bool redact = true;
  std::vector<std::string> redact_also{};  // regular expressions
  bool dedup = true;
  bool strict = false;  // a broken line ends it all
  // An OpenAI-compatible endpoint that is asked for missing reasoning; empty: nobody is.
  std::string backfill_url{};
  std::string backfill_model{};
  std::string api_key_env{};  // The variable with the endpoint's key. Without it, none is sent.
  std::size_t threads = 1;
  std::function<bool()> cancelled = [] { return false; };  // asked by any thread
};

struct TraceFileReport {
  std::string name;    // the path as found
  std::string format;  // "codex", "claude-code", "atif"; empty if it is none
  TraceCounts counts;
};

// The longest row above `part_tokens`, in estimated tokens; 0 if there is none.
struct LongestRow {
  std::uint64_t tokens = 0;
  std::uint64_t instruction_tokens = 0;  // of these, the system message and the tools
};

struct TracesReport {
  std::vector<TraceFileReport> files;  // in reading order
  TraceCounts total;
  ToolCounts tools;
  LongestRow longest;
};

// kNotFound, kIo, kClosed if it was cancelled; kConfig for a file that nobody reads, a pattern
// that is none or an invalid list of tools; kData if no row came out, or by `strict`. `out` is then
// as it was.
Result<TracesReport> convert_traces(const TraceOptions& options);

// A table for people, and a JSON object.
std::string report_text(const TracesReport& report);
std::string report_json(const TracesReport& report);

}  // namespace yeto::data
