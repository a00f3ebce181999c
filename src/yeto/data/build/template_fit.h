// SPDX-License-Identifier: Apache-2.0
// What python/yeto/text/_template_fit.py must know of all rows before the first one is rendered.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/build/build_recipe.h"
#include "yeto/data/rows/row_stream.h"

namespace yeto::data {

// Reads `rows`, and gives those of these words that apply: "reasoning" if an answer has reasoning,
// "plain" if one has none, and "keep" if the template is to keep earlier turns as they were
// generated. It stops at a row that cannot be read, and fails only if `still_wanted` does.
Result<std::vector<std::string>> find_template_fit(const BuildRecipe& recipe, RowStream& rows,
                                                   const std::function<Status()>& still_wanted);

}  // namespace yeto::data
