// SPDX-License-Identifier: Apache-2.0
// The default of --rollout-max-response-len, which depends on the model and the agent.
#pragma once

#include <string>
#include <vector>

#include "yeto/config/flags.h"

namespace yeto::fleet {

// Sets it and the --seq-len that follows from it. False if the user has given either.
bool set_default_response_length(const std::string& tokens, config::FlagValues& flags);

// Raises it, with a note, for a new RL run whose episodes have several turns, or whose model
// reasons before it answers. It stays within the model's context.
void choose_response_length(config::FlagValues& flags, std::vector<std::string>& notes);

}  // namespace yeto::fleet
