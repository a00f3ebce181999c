// SPDX-License-Identifier: Apache-2.0
// Helpers for the JSON that commands print. For .cc files only: it is a heavy header.
#pragma once

#include <string>

#include "yeto/base/json_impl.h"

namespace yeto {

using OrderedJson = nlohmann::ordered_json;

// The text, or null if it is empty.
inline OrderedJson or_null(const std::string& text) {
  return text.empty() ? OrderedJson() : OrderedJson(text);
}

// Both end with a newline, and replace bytes that are not UTF-8.
inline std::string json_document(const OrderedJson& json) {
  return json.dump(2, ' ', false, OrderedJson::error_handler_t::replace) + "\n";
}
inline std::string json_line(const OrderedJson& json) {
  return json.dump(-1, ' ', false, OrderedJson::error_handler_t::replace) + "\n";
}

}  // namespace yeto
