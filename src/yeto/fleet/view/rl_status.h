// SPDX-License-Identifier: Apache-2.0
// What the trainers of an RL run last reported. An empty value is unknown. Thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "yeto/fleet/run/run_paths.h"

namespace yeto::fleet {

// The score of one reward function or data source, over `responses` responses to `prompts` prompts.
struct RlScore {
  std::string name;
  std::optional<double> reward, pass_at_k;
  std::optional<std::int64_t> responses, prompts, failed;
  std::vector<RlScore> functions;  // Of a data source.
};

// What the mean reward of a round or an evaluation consists of.
struct RlBreakdown {
  std::optional<std::int64_t> responses, failed;     // With and without a reward.
  std::optional<double> truncated, dropped, forked;  // Shares of the responses.
  std::vector<RlScore> functions, sources;
  std::vector<std::string> warnings;
  std::optional<double> teacher_kl = {};
  std::vector<double> reward_interval = {};  // Its two ends, or empty.
  std::optional<std::int64_t> undrawn_prompts = {};
};

// A score on the held-out prompts.
struct RlEvaluation {
  std::optional<std::int64_t> version, k;
  std::optional<double> reward, pass_at_k;
  std::optional<double> at;        // Wall seconds.
  std::string pass_function = {};  // The reward function that `pass_at_k` is about.
  RlBreakdown breakdown = {};
};

// A rollout worker, as the trainer sees it.
struct RlWorker {
  std::string name, waiting_for, note;
  bool alive = false;
  std::optional<std::int64_t> version;
};

// How --rl-elastic has divided an island's devices.
struct RlSplit {
  std::optional<std::int64_t> trainer_ranks, engines;
  std::string state;  // "on", "moving", or "off" after a failed move.
};

struct RlStatus {
  std::optional<RlSplit> split;
  std::optional<std::int64_t> round, rounds, buffer_groups;  // `round` counts finished rounds.
  std::optional<double> reward, response_len, policy_lag;    // Means of the last round.
  std::optional<double> clip_fraction;                       // Of the last round's tokens.
  RlBreakdown breakdown;                                     // Of the last round.
  std::optional<RlEvaluation> before, latest;
  std::optional<double> best_reward;  // On the held-out prompts; known once the run has delivered.
  std::string waiting_for;            // Empty while the trainer trains.
  std::map<std::string, std::int64_t> ledger;
  std::map<std::string, std::int64_t> episodes;  // By outcome.
  std::map<std::string, std::int64_t> refusals;  // Requests of agents, by cause.
  std::vector<RlWorker> workers;
  std::optional<std::int64_t> repeated_rounds;  // Trained again after the syncer had got them.
  // By seat, if there are several. The fields above are then those of the trainer that is furthest,
  // with the sums of all ledgers and buffers, all workers, and the newest evaluation.
  std::vector<RlStatus> trainers;
};

// Reads only the beginning and the end of each trainer's metrics. If the run is `over`, nobody
// waits and there are no workers.
RlStatus read_rl_status(const RunPaths& paths, bool over, int trainers = 1);

// The lines that `yeto status NAME` adds for an RL run.
std::string rl_status_text(const RlStatus& status);

}  // namespace yeto::fleet
