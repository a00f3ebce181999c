// SPDX-License-Identifier: Apache-2.0
// Copies of flags for a question such as "would it fit with LoRA?". The run's own flags are changed
// only by fleet/resolve.
#pragma once

#include <string>
#include <vector>

#include "yeto/config/flags.h"

namespace yeto::fleet {

using FlagTexts = std::vector<config::FlagText>;

// The changes count as automatic values.
inline config::FlagValues with_flags(config::FlagValues flags, const FlagTexts& changes) {
  for (const auto& [flag, text] : changes) {
    flags.set(flag, {text, "", "rule"});
  }
  return flags;
}

inline config::FlagValues without_flags(config::FlagValues flags, config::FlagNames names) {
  for (const config::FlagName flag : names) {
    flags.forget(flag);
  }
  return flags;
}

// Another spelling of a value keeps its origin. A flag without a value counts as automatic.
inline config::FlagValues with_spelling(config::FlagValues flags, const FlagTexts& changes) {
  for (const auto& [flag, text] : changes) {
    config::Setting setting = flags.has(flag) ? *flags.find(flag) : config::Setting{"", "", "rule"};
    setting.text = text;
    flags.set(flag, std::move(setting));
  }
  return flags;
}

}  // namespace yeto::fleet
