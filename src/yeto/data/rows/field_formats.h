// SPDX-License-Identifier: Apache-2.0
// Builds a row from the columns of another, for source options such as `prompt=Q: {question}`.
// Pure functions.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "yeto/data/rows/json_tree.h"
#include "yeto/data/rows/recipe.h"

namespace yeto::data {

// `text` has columns in braces, and {{ and }} for braces. kUsage if they do not match.
Result<FieldFormat> parse_field_format(std::string_view field, std::string_view text);

// The new row as JSON. A field gets the first of its formats whose columns are all filled in, or
// else its last one. It is left out if that lacks a column. {?name} counts for this, but adds no
// text.
std::string formatted_row(JsonValue row, const std::vector<FieldFormat>& formats);

}  // namespace yeto::data
