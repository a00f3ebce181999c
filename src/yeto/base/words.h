// SPDX-License-Identifier: Apache-2.0
// Words of tables and flags. Pure functions.
#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace yeto {

// The parts between separators; one empty part for an empty text.
std::vector<std::string> split(std::string_view text, char by);

// Whether `name` is one of `names`, which are separated by spaces. One that ends in * stands for
// all that begin so.
bool is_among(std::string_view names, std::string_view name);

// A name as tables write it: small letters, and "-" for "_".
std::string plain_name(std::string_view text);

// "a b c", for lists in messages.
std::string joined(const std::vector<std::string>& words);

// A plain decimal number: no hex, inf, nan or blanks. Nothing for other texts.
std::optional<double> number_of(std::string_view text);

}  // namespace yeto
