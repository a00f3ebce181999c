// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/view/log_reader.h"

#include <sys/stat.h>

#include <algorithm>
#include <array>
#include <cstdio>
#include <set>

#include "yeto/base/clock.h"
#include "yeto/base/json_impl.h"
#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {
namespace {

// 9 stands for any digit. Such texts sort as their times do.
constexpr std::string_view kTimeForm = "9999-99-99T99:99:99.999Z";

// The time that a line begins with, or an empty text.
std::string_view time_of(std::string_view line) {
  const std::string_view time = line.substr(0, kTimeForm.size());
  return line.size() > time.size() && begins_log_time(time) ? time : "";
}

}  // namespace

bool begins_log_time(std::string_view text) {
  return std::ranges::equal(text, kTimeForm.substr(0, text.size()), [](char c, char form) {
    return form == '9' ? c >= '0' && c <= '9' : c == form;
  });
}

std::string log_line_json(const LogSource& source, std::string_view line) {
  const std::string time(time_of(line));
  std::string out = json_line({{"schema", "yeto.logs/1"},
                               {"time", or_null(time)},
                               {"stream", source.stream},
                               {"island", or_null(source.island)},
                               {"attempt", or_null(source.attempt)},
                               {"node", or_null(source.node)},
                               {"text", line.substr(time.empty() ? 0 : time.size() + 1)}});
  out.pop_back();
  return out;
}

LogReader::LogReader(RunPaths paths, LogFilter filter)
    : paths_(std::move(paths)),
      filter_(std::move(filter)),
      islands_(read_run_record(paths_).value_or(RunRecord{}).specs) {}

void LogReader::read(const Take& take) {
  if (filter_.controller) {
    read_file(paths_.controller_log(), {"controller", "controller"}, take);
  }
  if (filter_.syncer) {
    read_file(paths_.syncer_log(), {"syncer", "syncer"}, take);
  }
  if (filter_.provision) {
    read_islands("provision", take);
  }
  if (filter_.learner) {
    read_islands("learner", take);
  }
  filter_.tail.reset();  // A file that appears later is read whole.
}

void LogReader::finish(const Take& take) {
  for (auto& [path, file] : files_) {
    if (!file.reader.unfinished().empty()) {
      pass_on(file, file.reader.unfinished(), take);
    }
  }
}

// The files are named "<island>-a<attempt>.log" or "<island>-a<attempt>-n<node>.log". The head has
// a negative number.
void LogReader::read_islands(const std::string& stream, const Take& take) {
  std::set<std::pair<std::array<int, 3>, std::filesystem::path>> found;
  std::error_code problem;
  for (const auto& entry : std::filesystem::directory_iterator(paths_.logs() / stream, problem)) {
    std::array<int, 3> n{};
    if (std::sscanf(entry.path().filename().c_str(), "%d-a%d-n%d", &n[0], &n[1], &n[2]) >= 2) {
      found.emplace(n, entry.path());
    }
  }
  for (const auto& [numbers, path] : found) {
    const auto [island, attempt, node] = numbers;
    if (filter_.island.value_or(island) == island && filter_.attempt.value_or(attempt) == attempt &&
        filter_.node.value_or(node) == node) {
      const std::string label = strf(
          "{}{} a{}{}{}",
          islands_.contains(island) && islands_.at(island).role == IslandRole::kRollout ? "rollout "
                                                                                        : "",
          island < 0 ? "head" : strf("island {}", island), attempt,
          node > 0 ? strf(" n{}", node) : "", stream == "learner" ? "" : " " + stream);
      read_file(path,
                {label, stream, island < 0 ? std::nullopt : std::optional(island), attempt, node},
                take);
    }
  }
}

void LogReader::read_file(const std::filesystem::path& path, const LogSource& source,
                          const Take& take) {
  File& file = files_.try_emplace(path, File{source, LineReader(path)}).first->second;
  if (filter_.tail) {
    file.reader.keep_last(*filter_.tail);
  }
  // Lines before the first time are no younger than their file, whose time is in whole seconds.
  struct stat about{};
  file.recent = ::stat(path.c_str(), &about) != 0 ||
                utc_text(static_cast<double>(about.st_mtime + 1)) >= filter_.since;
  file.reader.read([&](std::string_view line) { pass_on(file, line, take); });
}

void LogReader::pass_on(File& file, std::string_view line, const Take& take) const {
  if (!time_of(line).empty()) {
    file.recent = line >= filter_.since;
  }
  if (file.recent) {
    take(file.source, line);
  }
}

}  // namespace yeto::fleet
