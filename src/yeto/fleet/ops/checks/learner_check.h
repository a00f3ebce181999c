// SPDX-License-Identifier: Apache-2.0
// Runs the learner's check of the model and the data, and parses its report.
#pragma once

#include "yeto/base/capture.h"
#include "yeto/fleet/ops/launch/launch.h"

namespace yeto::fleet::ops {

// Lines of the check's stderr that begin like this are shown while it runs.
inline constexpr std::string_view kDownloadLine = "downloading ";

enum class CheckScope {
  kAll,
  kData  // A language model is not checked, which saves the seconds of importing PyTorch.
};

// It also builds the token cache. `folder` is that of a stored run, and empty for a new one.
Outcome<LearnerCheck> run_learner_check(const RunRecord& record,
                                        const std::filesystem::path& folder, const Context& context,
                                        CheckScope scope = CheckScope::kAll);
LearnerCheck parse_learner_check(const std::string& text);

// Fails if the check would need the network. The paths are absolute.
Status check_inputs_are_here(const FlagValues& flags);

// The part that `yeto shape` can run without data, weights or the network. Fails if the learner
// refuses a flag with free text, or the model of an MLX island. Starts Python only if the run has
// one of these.
Checked check_learner_flags(const RunRecord& record);

// The error that a Python program of Yeto has printed, or else that it cannot run.
Failure python_failure(const Captured& ran, const std::string& python);

}  // namespace yeto::fleet::ops
