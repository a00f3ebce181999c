// SPDX-License-Identifier: Apache-2.0
// Which flags give an RL run episodes of several turns, and which give it rewards.
#pragma once

#include "yeto/config/flags.h"

namespace yeto::config {

// verl's tools are the only such code that cannot return a reward.
inline bool has_rewarding_agent(const FlagValues& flags) {
  return flags.has("rl-env") || flags.has("custom-agent-function-path") ||
         flags.has("custom-generate-function-path");
}

inline bool is_multi_turn(const FlagValues& flags) {
  return has_rewarding_agent(flags) || flags.has("tool-config-path");
}

inline bool has_reward(const FlagValues& flags) {
  return flags.has("reward-function") || has_rewarding_agent(flags);
}

}  // namespace yeto::config
