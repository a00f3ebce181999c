// SPDX-License-Identifier: Apache-2.0
// The default of --rollout-max-response-len, which depends on the model. Uses no network.
#pragma once

#include <string>
#include <vector>

#include "yeto/config/flags.h"

namespace yeto::fleet {

// Sets it and the --seq-len that follows from it. False if the user has given either.
bool set_default_response_length(const std::string& tokens, config::FlagValues& flags);

// Raises it, with a note, for a new RL run of a model that reasons before it answers.
void allow_for_thinking(config::FlagValues& flags, std::vector<std::string>& notes);

}  // namespace yeto::fleet
