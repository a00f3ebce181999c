// SPDX-License-Identifier: Apache-2.0
// Answers that are tables. The first row names the columns; "-" is unknown.
#pragma once

#include <string>
#include <vector>

namespace yeto::apps {

using Row = std::vector<std::string>;
using Table = std::vector<Row>;

std::string table_text(const Table& rows, const std::string& indent = "");
// With a schema as JSON: `rows` holds objects whose keys are the columns in small letters. Else as
// text, and the warnings on stderr.
void print_table(const Table& rows, const std::vector<std::string>& warnings,
                 const std::string& schema);

}  // namespace yeto::apps
