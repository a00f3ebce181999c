// SPDX-License-Identifier: Apache-2.0
// RowStream: all usable rows of the sources, one after the other, in reading order. It is the same
// sequence on every machine. Not thread-safe; reads in the caller's thread.
//
//   YETO_ASSIGN(const std::vector<Source> sources, find_sources(recipe));
//   YETO_ASSIGN(std::unique_ptr<RowStream> rows, RowStream::open(recipe, sources));
//   for (;;) {
//     YETO_ASSIGN(std::optional<NormalRow> row, rows->next());
//     if (!row) break;
//     …
//   }
//   YETO_TRY(rows->report().judge(tolerance));
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/rows/recipe.h"
#include "yeto/data/rows/row.h"
#include "yeto/data/rows/rule_report.h"
#include "yeto/data/rows/sources.h"

namespace yeto::data {

class RowStream {
 public:
  virtual ~RowStream() = default;

  // Looks at the first rows of each source to find its format. kData if none or several formats
  // fit.
  static Result<std::unique_ptr<RowStream>> open(const RowsRecipe& recipe,
                                                 const std::vector<Source>& sources);

  // The next row that no rule drops; nothing at the end. kData where reading must stop (a
  // damaged file), kIo.
  virtual Result<std::optional<NormalRow>> next() = 0;

  // What the rules said up to here. Duplicates are the caller's matter.
  virtual const RuleReport& report() const = 0;
  // The formats found, one per source.
  virtual const std::vector<RowFormat>& formats() const = 0;
  // The sources, each with its `prompt_format`.
  virtual const std::vector<Source>& sources() const = 0;
  // Bytes of the files behind the rows given so far, as they lie on disk, for progress bars.
  virtual std::uint64_t bytes_read() const = 0;
  virtual std::uint64_t bytes_total() const = 0;
};

}  // namespace yeto::data
