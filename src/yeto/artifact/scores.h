// SPDX-License-Identifier: Apache-2.0
// Held-out scores row by row, and what follows from them. They are written by
// python/yeto/learner/evaluation/row_scores.py. Thread-safe.
#pragma once

#include <map>
#include <string>
#include <string_view>

#include "yeto/artifact/intervals.h"
#include "yeto/artifact/manifest.h"

namespace yeto::artifact {

inline constexpr const char* kLossMetric = "loss";

// What a score was measured on, as `Basis` in row_scores.py.
struct ScoreBasis {
  std::string rows;        // A digest of the rows. Empty if only a mean is stored.
  std::string scale = {};  // A digest of what else a loss depends on, such as DPO's reference.

  // Whether two values of one metric may be compared. If a stored score lacks its scale, the
  // rows decide; a mean without rows agrees only with scores that need no scale.
  bool agrees_with(const ScoreBasis& other) const;
};

// One metric on the held-out rows.
struct RowScores {
  ScoreBasis basis;
  RowTotals totals;  // Not empty. A loss that was not finite is infinite.

  double mean() const { return ratio_estimate(totals).value; }
};
using MetricScores = std::map<std::string, RowScores>;
// Null if there is none.
const RowScores* find_metric(const MetricScores& scores, const std::string& metric);

// Both mappings are empty for weights that were not evaluated row by row.
struct HeldoutScores {
  std::string metric = kLossMetric;  // It selects the best version.
  MetricScores scores = {};
  MetricScores start = {};  // Before the run's first step.

  // Those of `metric`, or null.
  const RowScores* selected() const;
};

HeldoutScores heldout_scores_of(const Manifest& manifest);
// From its JSON object in a manifest.
HeldoutScores parse_heldout_scores(std::string_view json);
// From the JSON object `row_scores` of an evaluation event. Malformed entries are left out.
MetricScores parse_metric_scores(std::string_view json);
void set_heldout_scores(Manifest& manifest, const HeldoutScores& scores);

inline bool is_lower_better(std::string_view metric) { return metric == kLossMetric; }

// `scores` minus `reference`, paired by row. Empty unless their bases agree.
std::optional<Estimate> paired_difference(const RowScores& scores, const RowScores& reference);

// Whether the paired interval lies on the worse side of zero, and the means differ by more than
// 1 %, which another seed or GPU can cause. Without an interval, as for a single row, they must
// differ by 10 %. A loss that is not finite is always worse.
bool is_worse_beyond_noise(std::string_view metric, const RowScores& scores,
                           const RowScores& reference);

}  // namespace yeto::artifact
