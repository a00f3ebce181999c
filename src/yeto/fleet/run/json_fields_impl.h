// SPDX-License-Identifier: Apache-2.0
// JSON members that have the names of a struct's fields. For .cc files only, like base/json_impl.h.
#pragma once

#include "yeto/base/json_impl.h"

// Adds these fields of `from` to the object `to`. An empty text or optional is null.
#define YETO_PUT_FIELDS(to, from, ...) YETO_EACH_FIELD(put_member, to, from, __VA_ARGS__)
// A member that is missing or has another type leaves its field empty.
#define YETO_TAKE_FIELDS(from, to, ...) YETO_EACH_FIELD(take_member, from, to, __VA_ARGS__)

#define YETO_ONE_FIELD(field) each_(#field, fields_.field);
#define YETO_EACH_FIELD(function, json, fields, ...)                       \
  [](auto each_, auto& fields_) {                                          \
    NLOHMANN_JSON_EXPAND(NLOHMANN_JSON_PASTE(YETO_ONE_FIELD, __VA_ARGS__)) \
  }([&](const char* key_, auto& field_) { function(json, key_, field_); }, fields)

namespace yeto::fleet {

void put_member(Json& json, const char* key, const auto& field) {
  if constexpr (requires { or_null(field); }) {
    json[key] = or_null(field);
  } else {
    json[key] = field;
  }
}

inline void take_member(const Json& json, const char* key, std::string& field) {
  field = text_in(json, key);
}
inline void take_member(const Json& json, const char* key, std::optional<double>& field) {
  field = number_in(json, key);
}
template <WholeNumber T>
void take_member(const Json& json, const char* key, std::optional<T>& field) {
  field = whole_number<T>(member(json, key));
}

}  // namespace yeto::fleet
