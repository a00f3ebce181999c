// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/run/verdict.h"

#include <fstream>

#include "yeto/base/json_impl.h"

namespace yeto::fleet {
namespace {

// The newest evaluation with scores by row that `is_wanted`, or null.
template <class Predicate>
Json newest_evaluation(const RunPaths& paths, Predicate is_wanted) {
  Json out;
  for (int seat = 0, islands = paths.island_folders(1); seat < islands; ++seat) {
    std::ifstream in(paths.metrics(seat));
    for (std::string line; std::getline(in, line);) {
      Json event = line.find("\"row_scores\"") == line.npos ? Json() : try_parse_json(line);
      if (is_wanted(event) && number_in(event, "ts") >= number_in(out, "ts")) {
        out = std::move(event);
      }
    }
  }
  return out;
}

artifact::MetricScores row_scores_in(const Json& event) {
  return artifact::parse_metric_scores(compact_json(member(event, "row_scores")));
}

}  // namespace

bool prefers_best(config::DeliveryRule rule, const artifact::HeldoutScores& last,
                  const artifact::HeldoutScores& best) {
  if (rule != config::DeliveryRule::kBestIfLastIsWorse) {
    return rule == config::DeliveryRule::kBest;
  }
  const auto compare = [&](const artifact::MetricScores& one, const artifact::MetricScores& other) {
    return artifact::compare_scores(last.metric, one, other);
  };
  // Two steps that are each within noise may add up to one that is not.
  return compare(last.scores, best.scores).is_worse() ||
         (compare(last.scores, last.start).is_worse() &&
          compare(best.scores, last.start).may_publish());
}

artifact::HeldoutScores scores_of_result(const RunPaths& paths, const artifact::Manifest& manifest,
                                         std::optional<std::int64_t> step) {
  artifact::HeldoutScores out = artifact::heldout_scores_of(manifest);
  if (out.scores.empty() && step) {
    const Json after = newest_evaluation(paths, [&](const Json& event) {
      const bool is_rl = text_in(event, "event") == "rl_eval";
      return text_in(event, "when") == "after" &&
             member(event, is_rl ? "version" : "at_step") == *step;
    });
    out.scores = row_scores_in(after);
    if (const std::string named = text_in(after, "best_metric"); !named.empty()) {
      out.metric = named;
    } else if (out.scores.size() == 1) {
      out.metric = out.scores.begin()->first;
    }
  }
  if (out.start.empty()) {
    out.start = row_scores_in(newest_evaluation(
        paths, [](const Json& event) { return text_in(event, "when") == "before"; }));
  }
  return out;
}

artifact::Verdict verdict_of_result(const artifact::Manifest& manifest, const RunFacts& facts,
                                    bool is_best) {
  artifact::Verdict out = artifact::verdict_of(manifest);
  if (out.is_known() || out.lacks_metric) {
    return out;
  }
  out.has_validation |= facts.heldout_loss.before || facts.heldout_reward.before;
  const bool is_scored =
      manifest.score.eval_loss || !artifact::heldout_scores_of(manifest).scores.empty();
  if (const artifact::Verdict of_means = verdict_of_means(facts, is_best);
      of_means.is_worse() || (of_means.is_known() && is_scored)) {
    out.outcome = of_means.outcome;
    out.reason = of_means.reason;
  }
  return out;
}

}  // namespace yeto::fleet
