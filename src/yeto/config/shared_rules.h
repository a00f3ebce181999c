// SPDX-License-Identifier: Apache-2.0
// Rules between flags that several commands have. Pure functions.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "yeto/config/flags.h"

namespace yeto::config {

// An error that quotes and underlines the value of `flag`.
FlagError error_at(ErrorCode code, const FlagValues& values, FlagName flag, std::string what,
                   std::string hint = {});

// Conflicts between the flags of the merge, for `yeto launch` and `yeto syncer`.
std::vector<FlagError> merge_conflicts(const FlagValues& values);

// Whether any of the three TLS files is given.
bool uses_tls(const FlagValues& values);
// For `yeto syncer` and `yeto learner`: TLS needs all three files and excludes the other options.
std::vector<FlagError> tls_conflicts(const FlagValues& values);

// The given flags that the kind of job does not take.
std::vector<FlagError> kind_conflicts(Verb verb, const FlagValues& values);

// Whether RL's trainer and engines take turns on the same devices.
bool is_colocated(const FlagValues& values);
// The value of --rl-max-policy-age in this placement, with `auto` resolved. Only the learner knows
// whether the file of --rl-algorithm-spec turns importance sampling off.
int max_policy_age(const FlagValues& values, bool colocated, bool has_importance_sampling = true);

}  // namespace yeto::config
