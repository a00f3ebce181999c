// SPDX-License-Identifier: Apache-2.0
#include "yeto/artifact/verdict.h"

#include <algorithm>
#include <array>
#include <cctype>
#include <cmath>

#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"

namespace yeto::artifact {
namespace {

constexpr const char* kVerdictKey = "verdict";
constexpr auto kOutcomeNames = std::to_array({"better", "no different", "worse", "unknown"});

bool has_validation_data(const Manifest& manifest) {
  const auto is_positive = [&](const char* flag) {
    const auto found = manifest.recipe.find(flag);
    const Json value = found == manifest.recipe.end() ? Json() : try_parse_json(found->second.text);
    return value.is_number() && value.get<double>() > 0;
  };
  return is_positive("val_rows") || is_positive("val_fraction") ||
         std::ranges::any_of(manifest.data,
                             [](const SourcePart& one) { return one.others.contains("held_out"); });
}

// A manifest can come from anyone, and the reason is printed and goes into the model card.
std::string plain_reason(std::string text) {
  std::erase_if(text, [](unsigned char letter) {
    return std::isalnum(letter) == 0 &&
           std::string_view(" _.,+-'").find(letter) == std::string::npos;
  });
  return text.substr(0, 200);
}

}  // namespace

const char* Verdict::name() const { return kOutcomeNames[static_cast<std::size_t>(outcome)]; }

int Verdict::exit_code() const {
  return is_worse()     ? error_exit_code(ErrorCode::kWorse)
         : lacks_metric ? error_exit_code(ErrorCode::kConfig)
                        : 0;
}

Verdict compare_scores(const std::string& metric, const MetricScores& scores,
                       const MetricScores& reference) {
  using enum Verdict::Outcome;
  if (scores.empty() || reference.empty()) {
    return {kUnknown, scores.empty() ? "the weights were not evaluated" : "the start has no score"};
  }
  const RowScores *now = find_metric(scores, metric), *before = find_metric(reference, metric);
  const bool is_loss = metric == kLossMetric;
  if (!is_loss && now == nullptr && before != nullptr) {
    return {kWorse, strf("the held-out {} was {:.4g}, and can no longer be computed", metric,
                         before->mean())};
  }
  if (!is_loss && before == nullptr) {  // A failed answer counts as 0.
    return now != nullptr && now->mean() > 0
               ? Verdict{kBetter,
                         strf("the held-out {} went from none to {:.4g}", metric, now->mean())}
               : compare_scores(kLossMetric, scores, reference);
  }
  if (now == nullptr || before == nullptr || !paired_difference(*now, *before)) {
    return {kUnknown, "the weights and the start were scored in different ways"};
  }
  const std::string change =
      strf("the held-out {} went from {:.4g} to {:.4g}", metric, before->mean(), now->mean());
  if (is_worse_beyond_noise(metric, *now, *before)) {
    return {kWorse, change};
  }
  if (is_worse_beyond_noise(metric, *before, *now)) {
    return {kBetter, change};
  }
  if (!is_loss && now->mean() <= before->mean()) {
    if (Verdict of_loss = compare_scores(kLossMetric, scores, reference); of_loss.is_worse()) {
      return of_loss;
    }
  }
  return {std::isfinite(now->mean()) ? kNoDifferent : kUnknown, change};
}

Verdict verdict_of(const HeldoutScores& scores) {
  Verdict out = compare_scores(scores.metric, scores.scores, scores.start);
  if (out.is_worse() || scores.scores.empty() || scores.selected() != nullptr) {
    return out;
  }
  return {.reason = strf("the held-out {} could not be computed", scores.metric),
          .lacks_metric = true};
}

Verdict verdict_of(const Manifest& manifest) {
  const auto found = manifest.score.others.find(kVerdictKey);
  if (found == manifest.score.others.end()) {
    const HeldoutScores scores = heldout_scores_of(manifest);
    Verdict out = verdict_of(scores);
    out.has_validation = !scores.scores.empty() || has_validation_data(manifest);
    return out;
  }
  const Json json = try_parse_json(found->second.text);
  const auto name =
      std::find(kOutcomeNames.begin(), kOutcomeNames.end() - 1, text_in(json, "outcome"));
  return {static_cast<Verdict::Outcome>(name - kOutcomeNames.begin()),
          plain_reason(text_in(json, "reason")), member(json, "has_validation") != false,
          member(json, "lacks_metric") == true};
}

Verdict verdict_in(const std::filesystem::path& folder) {
  const Result<Manifest> manifest = read_manifest(folder);
  return manifest ? verdict_of(*manifest) : Verdict{.reason = "the manifest cannot be read"};
}

void set_verdict(Manifest& manifest, const Verdict& verdict) {
  manifest.score.others[kVerdictKey].text =
      compact_json({{"outcome", verdict.name()},
                    {"reason", verdict.reason},
                    {"has_validation", verdict.has_validation},
                    {"lacks_metric", verdict.lacks_metric}});
}

}  // namespace yeto::artifact
