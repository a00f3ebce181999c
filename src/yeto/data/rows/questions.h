// SPDX-License-Identifier: Apache-2.0
// What each row asks, for `yeto generate`. The prompt is the one that training makes of the row,
// but no answer is needed and no row is dropped. Reads in the caller's thread.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/rows/sources.h"

namespace yeto::data {

struct AskedRow {
  std::string place{};    // FILE:ROW
  std::string columns{};  // The row's JSON as it was written; empty if it cannot be read.
  // As in row.h, of the kind chat or completion. A chat ends with the message that is asked for.
  std::string json{};
  std::string problem{};            // Why `json` is empty.
  std::vector<std::string> used{};  // The columns that it is made of.
};

// Visits every row within the recipe's limits, in reading order. Fails with kConflict for options
// that repeat or leave out rows, and else as RowStream does.
Status visit_questions(RowsRecipe recipe, const std::vector<Source>& sources,
                       const std::function<void(const AskedRow&)>& visit);

}  // namespace yeto::data
