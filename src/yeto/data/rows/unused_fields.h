// SPDX-License-Identifier: Apache-2.0
// Decides whether a field that was not used is plain metadata or could change what is trained.
// Pure functions. docs/data/fields.md describes the decision for users.
#pragma once

#include <string_view>

#include "yeto/data/rows/fields.h"

namespace yeto::data {

// Whether the value is null, blank, or an empty list or object, also as text in a table's cell.
bool is_empty_value(JsonValue value);

bool could_affect_training(std::string_view name, JsonValue value, Level level);

// The known field that `name` is one typing error away from; empty if there is none.
std::string_view similar_field(std::string_view name);

}  // namespace yeto::data
