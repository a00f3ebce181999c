// SPDX-License-Identifier: Apache-2.0
// Characters that editors and web pages put into YAML, and that a reader cannot see. Pure.
#pragma once

#include <string>
#include <string_view>

namespace yeto::config {

// "line 2 has a no-break space (U+00A0); replace it with a space", for the nearest such character
// in `line` (counted from 0) or the lines next to it, where parsers often stop. Empty if none.
std::string odd_character_near(std::string_view yaml, int line);

// The same for the first invisible one in the whole text, which a parser takes as part of a value.
std::string first_invisible_character(std::string_view yaml);

}  // namespace yeto::config
