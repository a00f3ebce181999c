// SPDX-License-Identifier: Apache-2.0
// What fleet reads of the files that syncer and learners write: status.json, the tape,
// metrics.jsonl. A value that is missing or null stays empty; nothing is guessed.
#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>
#include <vector>

#include "yeto/base/exchange_mode.h"
#include "yeto/base/result.h"
#include "yeto/fleet/run/assessment.h"
#include "yeto/fleet/run/core.h"
#include "yeto/fleet/run/run_paths.h"

namespace yeto::fleet {

// The id of the stop that a head node requests before its cloud ends it.
inline constexpr const char* kHeadLifetimeStop = "head-lifetime";

struct SeatStatus {
  int seat = 0;
  std::string state = {};        // joining, live, suspended, stalled, lost, left, done
  std::string incarnation = {};  // text of the number
  std::string phase = {};
  bool at_limit = false;
  std::string slow = {};  // Why rounds do without it: compute, link, late, or empty.
  std::optional<std::int64_t> local_step, tokens, tokens_now, version_lag, pushes, bytes_pushed,
      bytes_received;
  std::optional<double> participation, heartbeat_age_s, interval_steps;
};

// Recent averages of a run that exchanges gradients.
struct GradientSteps {
  std::optional<std::int64_t> batch;
  std::optional<double> stale_share, step_s, round_trip_s;
  std::string limited_by;  // Why islands wait: "batch", "round_trip", or empty.
};

struct SyncerStatus {
  std::string phase = {};  // waiting, initialising, training, sweeping, final, ended
  std::optional<std::int64_t> global_step, durable_step, total_steps, run_tokens;
  std::int64_t pid = 0;
  std::uint64_t weight_bytes = 0;  // of all fragments in float32
  double updated_at = 0;           // wall seconds
  std::vector<SeatStatus> seats = {};
  std::optional<int> exit = {};
  std::string error = {}, copy_error = {};  // newest trouble; that of --checkpoint-copy
  std::optional<GradientSteps> gradients = {};
  std::optional<std::int64_t> copied_step = {};  // Of the checkpoint at --checkpoint-copy.
  // The state of an island that trains alone, and the measured time of its upload.
  std::uint64_t state_bytes = 0;
  std::optional<double> state_upload_s = {};
  std::string initial_upload = {};  // How far the initial weights are, in words.

  // The step of the syncer's own weights. An island that trains alone is ahead of them.
  std::optional<std::int64_t> weights_step(ExchangeMode exchange) const {
    return trains_alone(exchange) ? durable_step : global_step;
  }
};

// kNotFound before the syncer has written one.
Result<SyncerStatus> read_syncer_status(const std::filesystem::path& path);
event::Report report_of(const SyncerStatus& status);

// Says how many bytes are needed and free, if the disk of the run's folder cannot hold another
// checkpoint and another snapshot of each island. Otherwise empty.
std::string disk_shortage(const RunPaths& paths);

// The newest step line of an island's metrics.jsonl; only the file's end is read. Speed and time
// left are empty if the island has restarted since.
struct IslandMetrics {
  std::optional<double> loss, tokens_per_s, progress, eta_s;
  std::optional<double> images_per_s;  // Only of diffusion; a clip counts as one.
  std::optional<std::int64_t> step, global_step, targets;
  std::optional<double> step_s;
  std::optional<double> state_upload_s;  // Of a lone island, to its bucket.
  // When it was logged, in wall seconds, and the longest time between the last few step lines.
  std::optional<double> logged_at, interval_s;
};
IslandMetrics read_last_metrics(const std::filesystem::path& path);

// The `what` of a decision in the journal whose reason names a row that was not finite.
inline constexpr const char* kSkippedRow = "non_finite_row";
// The rows of the non_finite events after `offset`, which moves to the end of the last whole line.
// Folders are left out of their names, because summary.json may be published.
std::vector<std::string> read_skipped_rows(const std::filesystem::path& metrics,
                                           std::int64_t& offset);

// Sets `last_losses`, and `first_losses` unless `out` has all of them from an earlier machine.
void read_training_losses(const std::filesystem::path& metrics, RunFacts& out);

// Reads the journal, and both ends of the metrics of the first `islands` islands.
RunFacts read_facts(const RunPaths& paths, int islands, const SyncerStatus& syncer);

// The validation losses of a saved version and of the delivered one.
struct BetterVersion {
  double best = 0;
  double delivered = 0;
};
// From a run's summary.json. Nothing unless a saved version is at least 1 % better.
std::optional<BetterVersion> read_better_version(const std::filesystem::path& summary);

}  // namespace yeto::fleet
