// SPDX-License-Identifier: Apache-2.0
// What a token cache holds and what became of its rows, for people and programs; and how far a
// build is. Pure functions, but for ProgressPrinter.
#pragma once

#include <algorithm>
#include <cstdint>
#include <cstdio>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/clock.h"
#include "yeto/data/build/build.h"
#include "yeto/data/build/cache_folder.h"
#include "yeto/data/build/cache_meta.h"
#include "yeto/data/build/sequence_length.h"

namespace yeto::data {

// What a source gives to an epoch, as shares of all; before the length policy.
struct EpochShare {
  double rows = 0;
  double tokens = 0;
  double targets = 0;
};

struct SourceSums {
  SourceWord word;
  std::string format;
  std::string revision;             // of a data set of the Hub: its commit
  std::vector<SourceFile> fetched;  // of the Hub and of object stores: what they had then
  std::uint64_t rows = 0;
  std::uint64_t tokens = 0;
  std::uint64_t targets = 0;
  EpochShare share;             // 0 for held-out rows
  std::string prompt_format{};  // "chat" or "text"; empty for rows without prompts.
};

struct DataSummary {
  std::string cache;
  bool found = false;
  std::string digest;  // of the cache
  std::uint64_t rows_read = 0;
  std::uint64_t source_rows = 0;  // that gave at least one sample
  CacheCounts counts;
  std::uint64_t held_out_rows = 0;
  std::uint64_t held_out_targets = 0;
  std::uint64_t chosen = 0;  // answers of preference data
  std::uint64_t rejected = 0;
  std::uint64_t images = 0;  // in all samples
  std::uint64_t image_tokens = 0;
  std::uint32_t image_tokens_max = 0;  // of one image
  CacheMeta meta;
  std::vector<SourceSums> sources;
  std::vector<std::string> mixture;       // a line for each source of an epoch that has several
  std::vector<std::string> prompt_lines;  // What becomes of string prompts, and why.
  std::string prompt_format;  // The --prompt-format that gives all sources their form, or empty.
  std::vector<std::string> source_notes;  // How the sources are read. `warnings` has them too.
  std::vector<std::string> warnings;

  // The tokens of the longest row, before it was split.
  std::uint32_t longest() const { return std::max(counts.longest, meta.split.longest); }
};

Result<DataSummary> summary_of(const BuiltCache& built);
std::string summary_text(const DataSummary& summary);
// With `fitted`, it also has the key "at_seq_len".
std::string summary_json(const DataSummary& summary, const FittedData* fitted = nullptr);
// Each rule that matched a row, and how many rows remain.
std::string check_text(const DataSummary& summary);
// What --seq-len and --overlong leave.
std::string length_text(const FittedData& data);

// Of `yeto data ls` and `gc`.
std::string files_json(const std::vector<CacheFile>& files);
// The files behind a cache as they were called last, "rows.jsonl, more.jsonl and 3 others"; "-" if
// that is not known.
std::string source_names(const std::filesystem::path& cache);

// Shows progress on stderr: one line that changes on a terminal, else a JSON line every ten
// seconds. Not thread-safe.
class ProgressPrinter {
 public:
  ProgressPrinter(std::FILE* out, bool terminal) : out_(out), terminal_(terminal) {}
  ~ProgressPrinter() { clear(); }
  ProgressPrinter(const ProgressPrinter&) = delete;
  ProgressPrinter& operator=(const ProgressPrinter&) = delete;
  void show(const BuildProgress& progress, Nanos now);
  void clear();  // the line on a terminal

 private:
  std::FILE* const out_;
  const bool terminal_;
  Nanos shown_ = 0;
  bool line_ = false;
};

// "▕███   ▏ 41 %  1.2 GB of 3.0 GB  …" without an end of line.
std::string progress_bar(const BuildProgress& progress);
// {"bytes":…,"bytes_total":…,"rows":…,"tokens":…,"tokens_per_s":…,"dropped":…,"left_s":…}
std::string progress_json(const BuildProgress& progress);
// Such a line of another process; nothing for any other text.
std::optional<BuildProgress> parse_progress(std::string_view line);

}  // namespace yeto::data
