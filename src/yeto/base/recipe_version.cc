// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/recipe_version.h"

#include <charconv>

namespace yeto {

std::optional<Behavior> find_behavior(std::string_view name) {
  for (const BehaviorRow& row : kBehaviors) {
    if (name == row.name) {
      return row.behavior;
    }
  }
  return std::nullopt;
}

std::optional<RecipeVersion> RecipeVersion::parse(std::string_view text) {
  for (int number = 1; number <= kLatest; ++number) {
    if (text == std::to_string(number)) {
      return RecipeVersion(number);
    }
  }
  return std::nullopt;
}

RecipeVersion RecipeVersion::recorded(std::string_view text) {
  if (text.starts_with('"')) {
    text.remove_prefix(1);
  }
  int number = 1;
  std::from_chars(text.data(), text.data() + text.size(), number);
  return RecipeVersion(number);
}

}  // namespace yeto
