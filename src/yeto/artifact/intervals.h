// SPDX-License-Identifier: Apache-2.0
// Means over independent rows, with 95 % confidence intervals. Pure.
#pragma once

#include <optional>
#include <utility>
#include <vector>

namespace yeto::artifact {

inline constexpr double kNormalQuantile = 1.959964;

struct Estimate {
  double value = 0;
  std::optional<double> low = {}, high = {};  // Empty if the rows do not show their spread.
};

// For each row, a sum and its weight: of the losses of its tokens, or the scores of its answers.
// There must be at least one row, and the weights must be above zero.
using RowTotals = std::vector<std::pair<double, double>>;

// Of Student's distribution, for a two-sided interval.
double t_quantile(double freedom);

// Student's interval for a ratio of sums.
Estimate ratio_estimate(const RowTotals& rows);

// Wilson's score interval for totals of 0 or 1, which stays wide when all rows agree. Each row is
// `worth` so many independent ones.
Estimate share_estimate(const RowTotals& rows, double worth = 1);

// Agresti and Min's interval for paired shares, whose changes are -1, 0 or 1.
Estimate share_change_estimate(const RowTotals& changes, double worth = 1);

}  // namespace yeto::artifact
