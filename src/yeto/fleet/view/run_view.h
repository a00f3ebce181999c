// SPDX-License-Identifier: Apache-2.0
// RunView: the status, rounds, metrics, logs and costs of one run, from its folder. Files that grow
// are read incrementally. It works during the run and after it, takes no lock and prints nothing.
// Not thread-safe.
#pragma once

#include <map>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "yeto/fleet/run/journal.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/view/log_reader.h"
#include "yeto/fleet/view/status.h"
#include "yeto/fleet/view/tape_reader.h"

namespace yeto::fleet {

// A line of an island's metrics.jsonl.
struct Metric {
  double ts = 0;      // Wall seconds.
  std::string event;  // Empty for a training step.
  std::string work;   // The kind of training, as the planner groups measurements.
  std::optional<double> tflops;
  std::string_view text;  // The whole line; valid during the callback.
};

struct MachineCost {
  std::string machine, offer;
  double usd_h = 0;
  double usd = 0;
  double working_usd = 0;  // The rest of `usd` went into starting and stopping.
};

struct Costs {
  std::vector<MachineCost> machines;  // The head first, and also those that never trained.
  double traffic_usd = 0;
};

class RunView {
 public:
  explicit RunView(RunPaths paths);

  RunStatus status() const { return read_status(paths_); }
  Result<Rounds> rounds() { return tape_.read(); }
  // Passes on the island's lines that are new since the last call, and skips damaged ones. If the
  // file was replaced, all its lines come again.
  void metrics(int island, const std::function<void(const Metric&)>& take);
  LogReader logs(LogFilter filter) const { return {paths_, std::move(filter)}; }
  // The last lines of the island's most specific log, or an empty text.
  std::string log_tail(const IslandStatus& island, std::size_t lines) const;
  // All entries so far; valid until the next call. Errors of read_journal.
  Result<std::span<const JournalEntry>> journal() { return journal_.read(); }
  // What the run has cost up to `now` (wall time). Errors of read_journal.
  Result<Costs> costs(Nanos now);

 private:
  struct JournalReader {
    LineReader reader;
    std::vector<JournalEntry> entries = {};
    bool damaged = false;
    Result<std::span<const JournalEntry>> read();
  };

  RunPaths paths_;
  TapeReader tape_;
  JournalReader journal_, head_journal_;
  std::map<int, LineReader> metrics_;
};

struct RunList {
  std::vector<RunPaths> runs;  // Oldest first.
  std::size_t hidden = 0;
};
// The newest `limit` runs (all of them without a limit), and each older one that is not over.
RunList recent_runs(const Registry& registry, std::optional<std::int64_t> limit);
std::optional<RunPaths> find_run_by_id(const Registry& registry, const std::string& run_id);

}  // namespace yeto::fleet
