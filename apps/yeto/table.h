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

// A JSON text on one line; of a list, each element. Any other text stays as it is.
std::string json_lines(const std::string& text);

}  // namespace yeto::apps
