// SPDX-License-Identifier: Apache-2.0
#pragma once

#include "yeto/migrate/flags.h"

namespace yeto::migrate {

inline constexpr const char* kColumnNames = "columns=names";  // A value of --upgraded.

inline constexpr int kLastRecipe = 5;

// The flags that stored work may have, and the flag table has not.
inline constexpr auto kRecipeVersion = config::FlagName::unchecked("recipe-version");
inline constexpr std::string_view kRemovedFlags[] = {
    kRecipeVersion, "pack-lookahead", "loader-threads", "fragment-pattern", "grace-gamma",
    "grace-tau",    "push-dtype",     "bcast-dtype",    "max-buffer"};

// Puts those of their values into --upgraded on which batches or snapshots depend.
void keep_removed_values(const config::FlagValues& stored, config::FlagValues& flags);

int recipe_version(const config::FlagValues& stored);
// `model_type` is that of the learner's check; empty if it is unknown.
std::vector<config::FlagText> kept_flags(const config::FlagValues& stored,
                                         std::string_view model_type);
// With the origin "rule". A value of --upgraded is added to the others.
void set_flag(config::FlagValues& flags, config::FlagName name, std::string text);

}  // namespace yeto::migrate
