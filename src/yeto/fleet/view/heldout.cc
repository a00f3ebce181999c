// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/view/heldout.h"

#include "yeto/artifact/versions.h"
#include "yeto/fleet/view/status.h"

namespace yeto::fleet {
namespace {

NamedMetrics means_of(const artifact::MetricScores& scores) {
  NamedMetrics out;
  for (const auto& [name, rows] : scores) {
    out[name] = rows.mean();
  }
  return out;
}

Heldout heldout_of_events(const RunStatus& run, const std::string& best_metric) {
  const RunFacts& facts = run.facts;
  const ScoreChange& score = run.rl ? facts.heldout_reward : facts.heldout_loss;
  Heldout out;
  out.metric = run.rl ? "reward" : artifact::kLossMetric;
  out.start_means = facts.heldout_before;
  if (score.before) {
    out.start_means[out.metric] = score.before->value;
  }
  out.means = facts.heldout_latest;
  if (score.latest) {
    out.means[out.metric] = score.latest->value;
  }
  if (out.start_means.contains(best_metric) || out.means.contains(best_metric)) {
    out.metric = best_metric;
  }
  out.is_of_result = !run.artifact.empty() && !run.delivered_best && score.is_final;
  if (run.delivered_best && facts.best_heldout) {
    out.means = {{out.metric, facts.best_heldout->value}};
    out.is_of_result = true;
  }
  return out.means.empty() && out.start_means.empty() ? Heldout{} : out;
}

}  // namespace

std::optional<double> mean_of(const NamedMetrics& means, const std::string& metric) {
  return means.contains(metric) ? std::optional(means.at(metric)) : std::nullopt;
}

std::filesystem::path result_folder(const RunStatus& run) {
  // A result whose delivery has failed is in the run's folder too.
  if (run.artifact.empty() && !run.over) {
    return {};
  }
  for (const auto& folder : {run.paths.artifacts(), run.paths.far().artifacts()}) {
    if (std::error_code ignored;
        std::filesystem::exists(folder / artifact::kManifestName, ignored)) {
      return folder;
    }
  }
  return {};
}

Heldout read_heldout(const RunStatus& run, const std::string& best_metric) {
  Heldout out = heldout_of_events(run, best_metric);
  out.step = run.delivered_step;
  const std::filesystem::path folder = result_folder(run);
  if (folder.empty()) {
    return out;
  }
  const artifact::Manifest result = artifact::read_manifest(folder).value_or(artifact::Manifest{});
  if (const std::optional<std::int64_t> step = artifact::step_of(result)) {
    out.step = step;
  }
  if (artifact::HeldoutScores rows = artifact::heldout_scores_of(result); !rows.scores.empty()) {
    out.metric = rows.selected() != nullptr ? rows.metric : rows.scores.begin()->first;
    out.means = means_of(rows.scores);
    out.start_means = rows.start.empty() ? out.start_means : means_of(rows.start);
    out.is_of_result = true;
    out.rows = std::move(rows);
  }
  return out;
}

}  // namespace yeto::fleet
