// SPDX-License-Identifier: Apache-2.0
// The best version that --keep-best has saved, as its manifest describes it. Thread-safe.
#pragma once

#include <cstdint>
#include <filesystem>
#include <map>
#include <optional>
#include <string>

#include "yeto/artifact/scores.h"

namespace yeto::artifact {

// The part of an RL score that came from the automatic limit reward, which changes during a run.
struct LimitShare {
  double limit_reward = 0;
  double share = 0;   // Of the episodes that got it.
  double earned = 0;  // Their mean reward without it.
};
using LimitScale = std::map<std::string, LimitShare>;  // By data source, or one under "".

struct BestVersion {
  enum class Measure { kTrainingReward, kHeldoutReward, kHeldoutLoss, kHeldoutMetric };

  std::filesystem::path folder;
  Measure measure = Measure::kHeldoutLoss;
  double score = 0;
  std::optional<std::int64_t> round = {};  // Of an RL run.
  LimitScale limit_scale = {};
  std::optional<std::int64_t> step = {};  // As step_of(), if it is recorded.
  std::string metric = {};  // With kHeldoutMetric, that of --best-metric, whose mean `score` is.
  std::optional<double> loss = {};  // The held-out loss, whichever score selects.
  ScoreBasis basis = {};            // Of a supervised `score`.

  // Two RL scores are compared with the limit rewards of the later one. If two values of a metric
  // are equal, the lower loss wins, and of two scores that cannot be compared the later version.
  bool beats(const BestVersion& other) const;
};

// Nothing if the folder has no manifest with a score.
std::optional<BestVersion> read_scored(const std::filesystem::path& folder);
// The same for the text of a manifest.
std::optional<BestVersion> parse_scored(std::string_view text,
                                        const std::filesystem::path& folder = {});
// The same for a JSON object with the keys of a manifest's `rl`.
std::optional<BestVersion> parse_rl_score(std::string_view text);
// The best of the folders islands/N/best in a run's folder.
std::optional<BestVersion> find_best(const std::filesystem::path& run);

}  // namespace yeto::artifact
