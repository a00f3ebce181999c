// SPDX-License-Identifier: Apache-2.0
// Edits the text of a JSON object in place. Printing a parsed file would change its layout, and
// turn the 31-digit model_max_length of many tokenizers into a float. Pure functions.
#pragma once

#include <string>
#include <string_view>

namespace yeto::adapter {

// The text of a member's value, found without parsing the others. Empty if there is none.
std::string_view member_text(std::string_view object, std::string_view key);

// `object` with the member replaced or appended. `value` is JSON.
std::string with_member(std::string object, std::string_view key, std::string_view value);

// A text with the value of `wanted`, in which all members that did not change, at any depth, have
// the bytes that they have in `original`. It is `wanted` itself unless both are objects.
std::string edit_json(std::string_view original, std::string_view wanted);

}  // namespace yeto::adapter
