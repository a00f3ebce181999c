// SPDX-License-Identifier: Apache-2.0
// Finds the rows of a preview. It reads only as far as it must, and writes no cache.
#pragma once

#include "yeto/data/build/preview.h"

namespace yeto::data {

struct PreviewSelection {
  std::size_t rows = 0;                  // At most so many.
  std::optional<std::int64_t> row = {};  // Only the row with this number.
  std::string rule = {};                 // Only rows that this rule matched.
};

// Receives a sample, and the method by which its loss mask was built.
using ShowRow = std::function<void(PreviewRow sample, const std::string& method)>;

// Passes each sample to `show` as soon as it is found, and returns a line with the totals.
// kNotFound if no row is selected; errors of EncodedRows.
Result<std::string> read_preview(BuildRecipe recipe, EncodeOptions options,
                                 const PreviewSelection& selection, const ShowRow& show);

}  // namespace yeto::data
