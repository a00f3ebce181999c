// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/job_kind.h"

namespace yeto::config {

std::span<const JobKind> job_kinds() {
  // clang-format off
  static constexpr JobKind kKinds[] = {
      {.bit = kSft, .name = "sft", .title = "SFT", .check = "yeto.tasks.causal_lm.check",
       .objective = "cross_entropy", .lora_lr = 3e-4, .full_lr = 1e-5},
      {.bit = kDiffusionSft, .name = "diffusion", .title = "diffusion models",
       .training_mode = "sft", .model_kind = "diffusion",
       .task = "diffusion", .check = "yeto.tasks.diffusion.check", .extra = "diffusion",
       .head_extra = "media", .unit = "images", .lora_lr = 1e-4, .full_lr = 1e-5, .grad_accum = 1},
      {.bit = kDiffusionRl, .name = "diffusion-rl", .title = "RL of diffusion models",
       .training_mode = "rl", .model_kind = "diffusion",
       .task = "yeto.rl.diffusion", .check = "yeto.rl.diffusion.check", .extra = "diffusion",
       .head_extra = "media", .unit = "images", .headline = "reward", .lora_lr = 3e-4, .grad_accum = 1},
      {.bit = kDpo, .name = "dpo", .title = "DPO", .task = "preference",
       .check = "yeto.tasks.preference.check", .headline = "accuracy margin", .scoring_passes = 1,
       .sequences = 2},
      // Policy and reference also score each prompt with another row's answer.
      {.bit = kKto, .name = "kto", .title = "KTO", .task = "preference",
       .check = "yeto.tasks.preference.check", .headline = "accuracy margin", .scoring_passes = 3},
      {.bit = kRl, .name = "rl", .title = "RL", .program = "yeto.rl.program",
       .check = "yeto.rl.check", .extra = "rl", .unit = "rounds", .headline = "reward",
       .objective = "policy_gradient"}};
  // clang-format on
  return kKinds;
}

const JobKind& kind_of(std::string_view training_mode, std::string_view model_kind) {
  const JobKind* found = nullptr;
  for (const JobKind& kind : job_kinds()) {
    // A mode that the model's kind lacks gives its first kind, whose rules refuse the mode.
    const bool is_of_model = kind.is_diffusion() == (model_kind == "diffusion");
    if (is_of_model && (found == nullptr || kind.training_mode == training_mode)) {
      found = &kind;
    }
  }
  return *found;
}

}  // namespace yeto::config
