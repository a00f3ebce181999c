// SPDX-License-Identifier: Apache-2.0
// Reads the log files of all processes of a run as one stream. Not thread-safe.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <string_view>

#include "yeto/fleet/run/run_paths.h"
#include "yeto/fleet/spec/island_spec.h"
#include "yeto/fleet/view/line_reader.h"

namespace yeto::fleet {

struct LogFilter {
  bool controller = true;
  bool syncer = true;
  bool learner = true;
  bool provision = true;
  std::optional<std::int64_t> island = {}, attempt = {}, node = {};
  std::optional<std::size_t> tail = {};  // The first read takes only so many lines of each file.
  std::string since = {};                // The beginning of a UTC time, such as "2026-01-31T12:00".
};

struct LogSource {
  std::string label;   // "syncer", "island 0 a1", "rollout island 1 a0"
  std::string stream;  // controller, syncer, learner or provision
  std::optional<int> island = {}, attempt = {}, node = {};
};

class LogReader {
 public:
  using Take = std::function<void(const LogSource& source, std::string_view line)>;

  LogReader(RunPaths paths, LogFilter filter);
  // Passes on the complete lines that are new, file by file, including files that have appeared.
  void read(const Take& take);
  // Passes on the last lines that lack their newline. Call it once, after the last read.
  void finish(const Take& take);

 private:
  struct File {
    LogSource source;
    LineReader reader;
    bool recent = true;  // Whether a line without a time passes `since`.
  };
  void read_islands(const std::string& stream, const Take& take);
  void read_file(const std::filesystem::path& path, const LogSource& source, const Take& take);
  void pass_on(File& file, std::string_view line, const Take& take) const;

  RunPaths paths_;
  LogFilter filter_;
  std::map<int, IslandSpec> islands_;
  std::map<std::filesystem::path, File> files_;
};

// Whether the whole text is the beginning of a time as logs write it: 2026-01-31T12:00:00.000Z.
bool begins_log_time(std::string_view text);
// The schema "yeto.logs/1", on one line and without a newline.
std::string log_line_json(const LogSource& source, std::string_view line);

}  // namespace yeto::fleet
