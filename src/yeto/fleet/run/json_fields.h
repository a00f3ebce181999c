// SPDX-License-Identifier: Apache-2.0
// Reads JSON that other programs wrote. A member that is missing or has another type is empty.
// Templates keep the JSON library out of this header.
#pragma once

#include <optional>
#include <string>

namespace yeto::fleet {

template <class Json>
const Json& member(const Json& json, const char* key) {
  static const Json missing;
  const auto found = json.find(key);
  return found == json.end() ? missing : *found;
}

template <class Json>
std::string text_in(const Json& json, const char* key) {
  return member(json, key).is_string() ? json.at(key).template get<std::string>() : "";
}

template <class Json>
std::optional<double> number_in(const Json& json, const char* key) {
  const Json& value = member(json, key);
  return value.is_number() ? std::optional(value.template get<double>()) : std::nullopt;
}

// The list "problems" of a status and of a summary.
template <class Json, class Problems>
Json problems_json(const Problems& problems) {
  Json out = Json::array();
  for (const auto& problem : problems) {
    out.push_back({{"code", problem.code},
                   {"island", problem.island ? Json(*problem.island) : Json()},
                   {"message", problem.message},
                   {"next", problem.next}});
  }
  return out;
}

}  // namespace yeto::fleet
