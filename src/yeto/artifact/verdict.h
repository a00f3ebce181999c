// SPDX-License-Identifier: Apache-2.0
// Whether weights are better or worse than the start of their run. A run's status, its exit code,
// the model card and publication all follow from this. Thread-safe.
#pragma once

#include "yeto/artifact/scores.h"

namespace yeto::artifact {

struct Verdict {
  enum class Outcome { kBetter, kNoDifferent, kWorse, kUnknown };

  Outcome outcome = Outcome::kUnknown;
  std::string reason = {};     // Such as "the held-out loss went from 4.5 to 4.75".
  bool has_validation = true;  // The run has validation data, so its weights need a score.
  bool lacks_metric = false;   // --best-metric has failed for both the weights and the start.

  bool is_worse() const { return outcome == Outcome::kWorse; }
  bool is_known() const { return outcome != Outcome::kUnknown; }
  bool may_publish() const { return is_known() ? !is_worse() : !has_validation; }
  // "better", "no different", "worse" or "unknown".
  const char* name() const;
  // Of a run that has no other error.
  int exit_code() const;
};

// Compares `scores` with `reference` row by row. Having lost the metric is worse than having it.
// The loss decides unless the metric has improved or is worse beyond noise.
Verdict compare_scores(const std::string& metric, const MetricScores& scores,
                       const MetricScores& reference);

// Against the start.
Verdict verdict_of(const HeldoutScores& scores);
// The verdict that the manifest's run has recorded, or else that of its scores.
Verdict verdict_of(const Manifest& manifest);
// Unknown, and not to be published, if the folder has no manifest.
Verdict verdict_in(const std::filesystem::path& folder);
void set_verdict(Manifest& manifest, const Verdict& verdict);

}  // namespace yeto::artifact
