// SPDX-License-Identifier: Apache-2.0
// One record for each kind of job. The learner reads the same records as `Options.kind`.
#pragma once

#include <span>
#include <string_view>

namespace yeto::config {

// The bits of FlagSpec::kinds.
inline constexpr unsigned kSft = 1, kDpo = 2, kKto = 4, kRl = 8;
inline constexpr unsigned kDiffusionSft = 16, kDiffusionRl = 32;
inline constexpr unsigned kPreference = kDpo | kKto, kDiffusion = kDiffusionSft | kDiffusionRl;

struct JobKind {
  unsigned bit;
  std::string_view name;
  std::string_view title;                 // "--x does not apply to TITLE".
  std::string_view training_mode = name;  // The values of the two flags that select it.
  std::string_view model_kind = "causal-lm";
  std::string_view program = "yeto.learner.island";  // Its `prepare` sets up an island.
  std::string_view task = "causal_lm";               // A folder of python/yeto/tasks.
  std::string_view check;                            // Its `check` works without PyTorch.
  std::string_view extra = {}, head_extra = {};      // Of the package, for islands and the head.
  std::string_view unit = "tokens";                  // Of speed and progress.
  std::string_view headline = "loss";                // Metrics, separated by spaces.
  std::string_view objective = {};  // What islands compare as their loss; empty: its own flags.
  double lora_lr = 1e-5, full_lr = 1e-6;  // --inner-lr auto
  int grad_accum = 4;                     // So many full sequences in a step keep a device busy.
  int scoring_passes = 0;  // Forward passes without gradients, per token of the first epoch.
  int sequences = 1;       // Of up to --seq-len tokens each, in the longest example.

  bool is_diffusion() const { return (bit & kDiffusion) != 0; }
};

std::span<const JobKind> job_kinds();
// By the values of the two flags, which may be empty.
const JobKind& kind_of(std::string_view training_mode, std::string_view model_kind);

}  // namespace yeto::config
