// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <fstream>
#include <set>

#include "yeto/base/json_impl.h"
#include "yeto/fleet/run/fast_paths.h"
#include "yeto/fleet/run/journal.h"
#include "yeto/fleet/spec/backends.h"

namespace yeto::fleet {
namespace {

constexpr std::int64_t kCrashEventsBytesMax = 64 << 10;  // They are the last lines of an attempt.

}  // namespace

std::optional<std::string> read_crash_suspect(const std::filesystem::path& metrics,
                                              std::int64_t& offset) {
  std::ifstream in(metrics, std::ios::ate | std::ios::binary);
  const std::int64_t size = std::max<std::int64_t>(0, in.tellg());
  in.seekg(std::max(std::exchange(offset, size), size - kCrashEventsBytesMax));
  std::set<std::string> suspects;
  for (std::string line; std::getline(in, line);) {
    const Json json = line.find("\"crash\"") == line.npos ? Json() : try_parse_json(line);
    if (text_in(json, "event") == "crash") {
      suspects.insert(text_in(json, "suspect"));
    }
  }
  if (suspects.empty()) {
    return std::nullopt;
  }
  // A rank that has only lost another one cannot tell the cause.
  suspects.erase(kAllFastPaths);
  return suspects.size() == 1 ? *suspects.begin() : kAllFastPaths;
}

std::string failed_fast_paths_variable(const RunPaths& paths, int seat) {
  const auto entries = read_journal(paths.journal()).value_or(std::vector<JournalEntry>());
  std::string names;
  for (const JournalEntry& entry : split_where_resumed(entries).now) {
    if (entry.what == kFastPathOff && entry.who == seat) {
      names += (names.empty() ? "" : ",") + entry.reason;
    }
  }
  return "YETO_FAILED_FAST_PATHS=" + names;
}

}  // namespace yeto::fleet
