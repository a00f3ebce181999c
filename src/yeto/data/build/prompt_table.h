// SPDX-License-Identifier: Apache-2.0
// PromptTable: the rows of an RL run, copied into one file for random access. It takes 24 bytes of
// memory per row. Reads in the caller's thread.
#pragma once

#include <cstdint>
#include <functional>
#include <set>
#include <string>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/build/build_recipe.h"

namespace yeto::data {

inline constexpr std::size_t kPromptColumnsMax = 1000;  // Further names are not listed.

struct PromptTable {
  std::vector<Source> sources;
  std::vector<std::uint64_t> source_rows;
  std::vector<std::uint64_t> offsets{0};  // Row i is the bytes [offsets[i], offsets[i + 1]).
  // held_out_key() of each whole row, and of its prompt.
  std::vector<std::uint64_t> row_keys;
  std::vector<std::uint64_t> prompt_keys;
  std::set<std::string, std::less<>> columns;  // Of all rows, in canonical form (json_tree.h).
  std::uint64_t image_rows = 0;
  RuleReport report;
};

// Writes each row to `fd` as the JSON text ["FILE:ROW", "column of the prompt", {row}]. The column
// is empty if the row has none. A row with images has the JSON of PromptImages as a fourth item.
// Without an agent or environment, which may show any column to the model, a row is skipped if its
// prompt lacks a column that holds the task.
// Fails as find_sources(), check_left_out() and the judges of rows do, with kIo, and with kClosed
// once `cancelled` returns true.
Result<PromptTable> read_prompt_table(const BuildRecipe& recipe, const BuildSettings& settings,
                                      int fd, bool has_agent,
                                      const std::function<bool()>& cancelled);

}  // namespace yeto::data
