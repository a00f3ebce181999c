// SPDX-License-Identifier: Apache-2.0
// What the command of a resume may change.
#pragma once

#include "yeto/fleet/resolve/resolve.h"

namespace yeto::fleet {

// Whether the flag is on the command line itself.
inline bool is_typed(const FlagValues& flags, FlagName name) {
  const config::Setting* const setting = flags.find(name);
  return setting != nullptr && setting->origin == "argv";
}

// The flags that name a place which must exist, in the order in which a hint shows them.
inline constexpr FlagName kInputFlags[] = {"model",       "teacher",          "data",
                                           "val-data",    "chat-template",    "diffusion-adapter",
                                           "model-file",  "training-adapter", "signing-key",
                                           "image-folder"};
inline constexpr FlagName kCodeFlags[] = {"reward-function",
                                          "custom-agent-function-path",
                                          "rl-env",
                                          "rl-loss-function",
                                          "rl-algorithm-spec",
                                          "requirements",
                                          "custom-generate-function-path",
                                          "tool-config-path"};

// An error for each typed flag that the record fixes.
std::vector<FlagError> flags_that_are_recorded(const FlagValues& given);
bool any_limit(const FlagValues& given);
// Whether flags on the line, besides --output and the limits, would change the run's record.
bool any_change(const FlagValues& given);
// The refusal of another number of islands.
FlagError keeps_islands(const RunRecord& before, std::string why);

}  // namespace yeto::fleet
