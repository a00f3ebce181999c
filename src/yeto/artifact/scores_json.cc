// SPDX-License-Identifier: Apache-2.0
#include "yeto/artifact/scores.h"

#include <algorithm>
#include <cctype>
#include <cmath>

#include "yeto/base/json_impl.h"

namespace yeto::artifact {
namespace {

constexpr const char* kHeldoutKey = "heldout";
constexpr double kSmallestRealChange = 0.01;
constexpr double kSmallestChangeWithoutInterval = 0.1;

// A manifest can come from anyone, and the name is printed.
bool is_metric_name(std::string_view name) {
  return !name.empty() && name.size() <= 64 && std::ranges::all_of(name, [](unsigned char letter) {
    return std::isalnum(letter) != 0 || letter == '_';
  });
}

std::optional<RowScores> row_scores_of(const Json& json) {
  const Json &rows = member(json, "rows"), &totals = member(json, "totals");
  const Json& weights = member(json, "weights");
  if (!rows.is_string() || !totals.is_array() || !weights.is_array() || totals.empty() ||
      totals.size() != weights.size()) {
    return std::nullopt;
  }
  RowScores out{{rows.get<std::string>(), text_in(json, "scale")}, {}};
  for (std::size_t row = 0; row < totals.size(); ++row) {
    if (!weights[row].is_number() || weights[row].get<double>() <= 0) {
      return std::nullopt;
    }
    out.totals.emplace_back(totals[row].is_number() ? totals[row].get<double>() : HUGE_VAL,
                            weights[row].get<double>());
  }
  return out;
}

MetricScores metric_scores_of(const Json& json) {
  MetricScores out;
  if (json.is_object()) {
    for (const auto& [metric, part] : json.items()) {
      if (std::optional<RowScores> scores = row_scores_of(part); scores && is_metric_name(metric)) {
        out.emplace(metric, std::move(*scores));
      }
    }
  }
  return out;
}

Json metric_scores_json(const MetricScores& all) {
  Json out = Json::object();
  for (const auto& [metric, scores] : all) {
    Json& part = out[metric] = {{"rows", scores.basis.rows}};
    if (!scores.basis.scale.empty()) {
      part["scale"] = scores.basis.scale;
    }
    for (const auto& [total, weight] : scores.totals) {
      part["totals"].push_back(std::isfinite(total) ? Json(total) : Json());
      part["weights"].push_back(weight);
    }
  }
  return out;
}

bool is_share(const RowScores& scores) {
  return std::ranges::all_of(scores.totals, [](const auto& row) {
    return row.second == 1 && (row.first == 0 || row.first == 1);
  });
}

}  // namespace

bool ScoreBasis::agrees_with(const ScoreBasis& other) const {
  if (rows.empty() || other.rows.empty()) {
    return scale == other.scale;
  }
  return rows == other.rows && (scale == other.scale || scale.empty() || other.scale.empty());
}

const RowScores* find_metric(const MetricScores& scores, const std::string& metric) {
  const auto found = scores.find(metric);
  return found == scores.end() ? nullptr : &found->second;
}

const RowScores* HeldoutScores::selected() const { return find_metric(scores, metric); }

HeldoutScores heldout_scores_of(const Manifest& manifest) {
  const auto found = manifest.score.others.find(kHeldoutKey);
  return found == manifest.score.others.end() ? HeldoutScores{}
                                              : parse_heldout_scores(found->second.text);
}

HeldoutScores parse_heldout_scores(std::string_view text) {
  const Json json = try_parse_json(text);
  const Json& metric = member(json, "metric");
  const bool is_named = metric.is_string() && is_metric_name(metric.get<std::string>());
  return {is_named ? metric.get<std::string>() : kLossMetric,
          metric_scores_of(member(json, "scores")), metric_scores_of(member(json, "start"))};
}

MetricScores parse_metric_scores(std::string_view json) {
  return metric_scores_of(try_parse_json(json));
}

void set_heldout_scores(Manifest& manifest, const HeldoutScores& scores) {
  manifest.score.others[kHeldoutKey].text =
      compact_json({{"metric", scores.metric},
                    {"scores", metric_scores_json(scores.scores)},
                    {"start", metric_scores_json(scores.start)}});
}

std::optional<Estimate> paired_difference(const RowScores& scores, const RowScores& reference) {
  if (!scores.basis.agrees_with(reference.basis) ||
      scores.totals.size() != reference.totals.size()) {
    return std::nullopt;
  }
  // A row's weight may differ, if more answers were sampled for it.
  RowTotals changes;
  for (std::size_t row = 0; row < scores.totals.size(); ++row) {
    const auto [total, weight] = scores.totals[row];
    const auto [other_total, other_weight] = reference.totals[row];
    changes.emplace_back(total - other_total * (weight / other_weight), weight);
  }
  return is_share(scores) && is_share(reference) ? share_change_estimate(changes)
                                                 : ratio_estimate(changes);
}

bool is_worse_beyond_noise(std::string_view metric, const RowScores& scores,
                           const RowScores& reference) {
  const std::optional<Estimate> change = paired_difference(scores, reference);
  if (!change || !std::isfinite(reference.mean())) {
    return false;
  }
  if (!std::isfinite(scores.mean())) {
    return true;
  }
  const double sign = is_lower_better(metric) ? 1 : -1;
  const double best_case = (sign > 0 ? change->low : change->high).value_or(change->value);
  const double least = change->low ? kSmallestRealChange : kSmallestChangeWithoutInterval;
  return sign * best_case > 0 && sign * change->value > least * std::abs(reference.mean());
}

}  // namespace yeto::artifact
