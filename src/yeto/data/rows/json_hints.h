// SPDX-License-Identifier: Apache-2.0
// Explains why a text is not a JSON row, in terms of the mistakes that people make. The functions
// are pure. Internal to this module.
#pragma once

#include <string>
#include <string_view>

#include "yeto/data/rows/json_tree.h"

namespace yeto::data {

// The fault with its column, the text that stands there, and the likely cause if one is known.
std::string explain_json_fault(std::string_view text, const JsonFault& fault);

// For the start of an object such as {"data": [{…: the key that holds the list, and the command
// that extracts its rows. Empty if there is no such key, or if the list is one conversation.
std::string wrapped_rows_hint(std::string_view head);

}  // namespace yeto::data
