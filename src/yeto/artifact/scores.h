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

// One metric on the held-out rows.
struct RowScores {
  std::string rows;  // A digest of the rows.
  RowTotals totals;  // Not empty. A loss that was not finite is infinite.

  double mean() const { return ratio_estimate(totals).value; }
};
using MetricScores = std::map<std::string, RowScores>;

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

// `scores` minus `reference`, paired by row. Empty if they are of different rows.
std::optional<Estimate> paired_difference(const RowScores& scores, const RowScores& reference);

// Whether the paired interval lies on the worse side of zero, and the means differ by more than
// 1 %, which another seed or GPU can cause. Without an interval, as for a single row, they must
// differ by 10 %. A loss that is not finite is always worse.
bool is_worse_beyond_noise(std::string_view metric, const RowScores& scores,
                           const RowScores& reference);

// Such as "the held-out loss went from 4.5 to 4.75". Empty unless `scores` are worse beyond
// noise. If the metric is equal in both, the loss decides.
std::string decline_text(const std::string& metric, const MetricScores& scores,
                         const MetricScores& reference);
// Against the start.
std::string decline_text(const HeldoutScores& scores);
// Whether the manifest in this folder has such a decline.
bool is_worse_than_start(const std::filesystem::path& folder);

}  // namespace yeto::artifact
