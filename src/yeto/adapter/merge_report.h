// SPDX-License-Identifier: Apache-2.0
// What `yeto merge` reports, and its comparison of logits.
#pragma once

#include "yeto/adapter/gguf.h"
#include "yeto/adapter/merge.h"

namespace yeto::adapter {

// How far the merged model's logits are from those of the base with the adapter.
struct LogitCheck {
  int prompts = 0;
  int tokens = 0;
  double largest = 0;
  double mean = 0;
  double equal_argmax = 0;  // A share of the tokens.
  // The share of the adapter's effect on the logits that the merged model has, and its error over
  // that effect. Unknown if the adapter has no effect on the prompts.
  std::optional<double> effect_kept;
  std::optional<double> relative_error;
  bool passed = false;
};
// Runs both models in Python after the merge. kSetup if that fails; kProtocol.
Result<LogitCheck> check_logits(const std::string& python, const MergeJob& job,
                                const MergeOptions& options, std::int64_t prompts);

struct MergeReport {
  std::string folder;
  std::optional<artifact::PublicKey> signer;
  artifact::MergePart merge;  // Of the written manifest.
  std::optional<LogitCheck> check;
  std::optional<GgufReport> gguf;
  bool written = false;
};
// kModel if the report has a check that failed.
Status check_verdict(const MergeReport& report);
std::string merge_text(const MergeJob& job, const MergeReport& report);
std::string merge_json(const MergeJob& job, const MergeReport& report);

}  // namespace yeto::adapter
