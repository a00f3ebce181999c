// SPDX-License-Identifier: Apache-2.0
// The flags with which a stored training keeps its tensors and its objective. Pure.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/config/flags.h"

namespace yeto::migrate {

// For the recipe of a manifest or the flags of a snapshot, as a JSON object.
std::vector<config::FlagText> kept_flags(std::string_view recipe_json);

// Sets them for --resume-from, except where the user has asked for something else than that
// training had.
void take_kept_flags(std::string_view recipe_json, config::FlagValues& flags);
// The fields of the recipe that a run with those flags cannot be compared by.
std::vector<std::string> uncompared_fields(std::string_view recipe_json);

// The value of a removed flag that a stored run keeps in --upgraded, or `otherwise`.
std::string kept_value(const config::FlagValues& flags, std::string_view name,
                       std::string otherwise);

// A checkpoint up to this term of the syncer has a contract that the islands do not repeat.
std::uint64_t last_upgraded_term(const config::FlagValues& flags);

}  // namespace yeto::migrate
