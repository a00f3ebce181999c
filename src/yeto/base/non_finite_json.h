// SPDX-License-Identifier: Apache-2.0
// Lets a JSON parser read the files that Python writes. Pure functions.
#pragma once

#include <string>
#include <string_view>

namespace yeto {

// Python writes NaN and Infinity, which are not JSON. The first function turns them into marked
// strings, and the second turns those back.
std::string quote_non_finite(std::string_view text);
std::string unquote_non_finite(std::string text);

}  // namespace yeto
