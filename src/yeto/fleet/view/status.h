// SPDX-License-Identifier: Apache-2.0
// The status of a run and its islands. An empty value is unknown. Thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "yeto/fleet/run/assessment.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/run/run_paths.h"
#include "yeto/fleet/view/heldout.h"
#include "yeto/fleet/view/rl_status.h"

namespace yeto::fleet {

struct RunLook;

struct IslandStatus {
  int id = 0;
  std::string state;  // PLANNED, RUNNING, …
  std::string offer, name;
  std::string role = "trainer";  // or "rollout" or "teacher"
  bool present = false;          // It has joined and has not ended.
  bool trains = false;           // It is present, and the syncer has just heard of its steps.
  bool stalled = false;          // It is connected, but makes no step.
  std::string slow;              // Why rounds do without it; see SeatStatus.
  std::string queue;             // Its batch job and why that waits.
  std::string failure;           // Why it last ended; empty once it runs steadily again.
  int restarts = 0;
  std::optional<std::int64_t> attempt, pid, version_lag, tokens;
  std::optional<double> participation, heartbeat_age_s, tokens_per_s, interval_steps;
};

struct RunStatus {
  RunPaths paths;
  std::string name, run_id, state, phase, error, artifact;
  bool over = false;
  bool dead = false;  // It is not over, but none of its processes is left to change that.
  std::optional<int> exit;
  std::optional<std::int64_t> global_step, total_steps;
  std::optional<std::int64_t> trained_step, delivered_step;  // Once there is a result.
  bool delivered_best = false;
  bool finished_early = false;  // --early-stop has ended it, and its state is STOPPED.
  Heldout heldout;
  ExchangeMode exchange = ExchangeMode::kWeights;
  std::optional<std::int64_t> checkpoint_step;  // Only then: the step that the syncer has saved.
  std::string initial_upload;
  std::optional<double> loss, tokens_per_s, usd_h, spent_usd;
  std::optional<double> kept_usd;  // What the machines have cost since the run only keeps them.
  double keep_unused_s = 0;
  double max_cost_usd = 0;  // 0 without --max-cost.
  double stop_at_usd = 0;   // See spec/cost_limit.h.
  bool counts_images = false;
  // The headline metrics of the kind of job, except the loss; held-out ones where it has any.
  std::map<std::string, std::optional<double>> headline;
  std::optional<double> images_per_s;
  std::optional<double> progress, eta_s;  // From 0 to 1, and the seconds of training left.
  std::optional<double> last_step_age_s;  // Of the newest logged step, until the run is over.
  RunFacts facts;
  std::optional<GradientSteps> gradients;
  std::vector<IslandStatus> islands;
  std::optional<RlStatus> rl;  // Only of an RL run, whose steps above are its rounds.
  double checked_at = 0;
  std::optional<double> age_s;
  std::vector<std::string> warnings;  // What could not be read or is out of date.
  std::vector<RunProblem> problems;

  // For people, to whom STOPPED reads like a failure.
  std::string shown_state() const { return finished_early ? "FINISHED_EARLY" : state; }
};

// Its cost does not grow with the length of the run. It skips most of run.json, so that a list of
// a thousand runs stays fast.
RunStatus read_status(const RunPaths& paths);
RunStatus status_of(const RunLook& look);

// Lines on the last step, the held-out loss, the run's end, its result and its best version.
std::string result_text(const RunStatus& run);

// A few lines; the first begins with `label`.
std::string problem_text(const RunProblem& problem, const std::string& label);
// Has each problem once while it lasts. `known` holds those of the previous call.
std::string new_problems_text(const RunStatus& run, std::set<std::string>& known);

// The schema "yeto.status/1": one object, or an array of them.
std::string status_json(const RunStatus& run);
std::string status_json(const std::vector<RunStatus>& runs);

}  // namespace yeto::fleet
