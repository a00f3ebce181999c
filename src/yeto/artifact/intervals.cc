// SPDX-License-Identifier: Apache-2.0
#include "yeto/artifact/intervals.h"

#include <algorithm>
#include <cmath>

namespace yeto::artifact {

double t_quantile(double freedom) {
  if (freedom <= 1) {
    return 12.706;
  }
  // The series in 1 / freedom is within 1 % from two degrees on.
  double sum = 0, power = 1;
  for (const double term : {kNormalQuantile, 2.3723, 2.8225, 2.5558, 1.5895}) {
    sum += term / power;
    power *= freedom;
  }
  return sum;
}

Estimate ratio_estimate(const RowTotals& rows) {
  double totals = 0, weights = 0;
  for (const auto& [total, weight] : rows) {
    totals += total;
    weights += weight;
  }
  const double mean = totals / weights;
  double squares = 0;
  bool is_flat = true;
  for (const auto& [total, weight] : rows) {
    const double rest = total - mean * weight;
    squares += rest * rest;
    is_flat = is_flat && std::abs(rest) <= 1e-9 * std::abs(total);
  }
  if (is_flat || !std::isfinite(mean)) {
    return {mean};
  }
  const auto count = static_cast<double>(rows.size());
  const double half = t_quantile(count - 1) * std::sqrt(squares * count / (count - 1)) / weights;
  return {mean, mean - half, mean + half};
}

Estimate share_estimate(const RowTotals& rows, double worth) {
  constexpr double kSquare = kNormalQuantile * kNormalQuantile;
  const double share = ratio_estimate(rows).value;
  const double count = worth * static_cast<double>(rows.size());
  const double middle = (share * count + kSquare / 2) / (count + kSquare);
  const double half =
      kNormalQuantile * std::sqrt(count * share * (1 - share) + kSquare / 4) / (count + kSquare);
  return {share, std::max(0.0, middle - half), std::min(1.0, middle + half)};
}

// Wald's interval, with half a row added to each of the four outcomes.
Estimate share_change_estimate(const RowTotals& changes, double worth) {
  double net = 0, changed = 0;
  for (const auto& [change, weight] : changes) {
    net += worth * change;
    changed += worth * std::abs(change);
  }
  const double count = worth * static_cast<double>(changes.size()) + 2;
  const double half = kNormalQuantile * std::sqrt(changed + 1 - net * net / count);
  return {ratio_estimate(changes).value, std::max(-1.0, (net - half) / count),
          std::min(1.0, (net + half) / count)};
}

}  // namespace yeto::artifact
