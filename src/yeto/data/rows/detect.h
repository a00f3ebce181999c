// SPDX-License-Identifier: Apache-2.0
// Finds the row format of a source from the fields of its first rows. Internal to this module.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "yeto/base/result.h"
#include "yeto/data/rows/fields.h"
#include "yeto/data/rows/sources.h"

namespace yeto::data {

// The format that the user set, or else the one that at least half of the first rows have. Fails
// with kData for data of another --training-mode, and if no format fits or two fit equally well.
// Sets the source's `content` and `classes`. Classes that are set stay if it has their columns.
Result<RowFormat> find_format(Source& source, std::uint32_t index, const RowsRecipe& recipe);

// Says why the row is preference data (DPO or KTO); empty if it is not.
std::string preference_reason(const Fields& row);

// The format of a pair's prompt; nothing if the row has neither a chosen nor a rejected answer.
std::optional<RowFormat> pair_format(const Fields& row);

// Whether the text ends with the answer, apart from an end marker such as </s>.
bool ends_with_answer(std::string_view text, std::string_view answer);

// The names of the column whose calls answer the row's question, or none. If those are
// `field::kCalledTool`, the row itself is the one call.
Names calls_column(const Fields& row);

}  // namespace yeto::data
