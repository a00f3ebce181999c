// SPDX-License-Identifier: Apache-2.0
// --best-metric, and the flags of rewards that it makes available to supervised training. Pure.
#pragma once

#include <algorithm>

#include "yeto/base/words.h"
#include "yeto/config/conditions.h"

namespace yeto::config {

// Gives the metric the name that yeto eval prints. A reward function moves to --reward-function.
// RL of a diffusion model has no other metric than its reward.
inline void resolve_best_metric(FlagValues& flags) {
  if (kind_of(flags).bit == kDiffusionRl && !flags.has("best-metric")) {
    flags.set("best-metric", {"reward", "", "default"});
  }
  if (!flags.has("best-metric") || flags.text("training-mode") == "rl") {
    return;
  }
  Setting setting = *flags.find("best-metric");
  const bool is_function = setting.text.find_first_of(":.") != std::string::npos ||
                           is_among("math code cybergym cybergym-fix", setting.text);
  if (!is_function) {
    std::ranges::replace(setting.text, '-', '_');
    setting.text.erase(0, setting.text.starts_with("eval_") ? 5 : 0);  // As Transformers spells it.
  } else if (!flags.has("reward-function")) {
    flags.set("reward-function", setting);
    setting.text = setting.given = "reward";
  }
  flags.set("best-metric", setting);
}

// Whether the run has code of the user's, which a launch packs for the islands.
inline bool packs_code(const FlagValues& flags) {
  return is_rl(flags) || flags.text("best-metric") == "reward";
}

// Whether this flag of RL applies to a run of another kind, because it generates answers.
inline bool serves_best_metric(const FlagSpec& spec, const FlagValues& flags) {
  if (spec.name == std::string_view("rollout-max-response-len")) {
    return !is_diffusion(flags) &&
           !is_among("loss chosen_wins margin", flags.text("best-metric", "loss"));
  }
  return flags.text("best-metric") == "reward" && !is_diffusion(flags) &&
         is_among(
             "reward-function reward-weights reward-workers reward-timeout reward-memory-limit "
             "reward-env sandbox-url requirements code-host rollout-remote",
             spec.name);
}

}  // namespace yeto::config
