// SPDX-License-Identifier: Apache-2.0
// The rows of all sources as JSON objects, in no particular format. Reads in the caller's thread.
#pragma once

#include <functional>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/rows/json_tree.h"
#include "yeto/data/rows/rule_report.h"
#include "yeto/data/rows/sources.h"

namespace yeto::data {

using RowVisitor = std::function<Status(JsonValue row, const RowPlace& place)>;

// Visits each readable row within the recipe's limits, and reports the others. Fails as RowStream
// does, or with the visitor's first error.
Result<RuleReport> visit_raw_rows(const RowsRecipe& recipe, const std::vector<Source>& sources,
                                  const RowVisitor& visit, bool logs_notices = true);

struct TableRow {
  std::uint64_t number = 0;  // As in FILE:ROW.
  std::string json;          // Empty if the row cannot be read.
  std::string problem;
};
struct Table {
  std::vector<TableRow> rows;
  std::vector<std::string> notes;
};

// All rows of one file, which the caller knows to fit into memory. `known` are the column names by
// which a header is told from a title above it. Fails as RowStream does.
Result<Table> read_table(const std::filesystem::path& path, const std::vector<std::string>& known);

}  // namespace yeto::data
