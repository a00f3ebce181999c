// SPDX-License-Identifier: Apache-2.0
// What to suggest for a flag, value or command that Yeto does not have. Names from Transformers,
// TRL, Axolotl and SkyPilot get their equivalent; other words get only likely typos.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "yeto/config/flags.h"

namespace yeto::config {

// A command line with such a flag is refused, but stored config files may have its key.
struct RemovedFlag {
  std::string_view name;
  std::string_view preset;  // The value that changed nothing, if there was one.
  std::string_view instead;
};
const RemovedFlag* removed_flag(std::string_view name);  // Null for any other name.

// The equivalent of another tool's flag or config key (written with "-"), or an empty text.
std::string hint_for_flag(Verb verb, std::string_view name);

// The same for a value that `flag` rejects.
std::string_view hint_for_value(std::string_view flag, std::string_view value);

// Up to three flags of the command that `name` may be a typo or the beginning of, without dashes.
std::vector<std::string> similar_flags(Verb verb, std::string_view name);

// Says how to list all flags of the command.
std::string all_flags_hint(Verb verb);

// A hint for an unknown command. It is never empty.
std::string hint_for_command(std::string_view word);

// What to use in place of a flag that this kind of job does not take; may be empty.
std::string hint_for_kind(const JobKind& kind, std::string_view flag);

}  // namespace yeto::config
