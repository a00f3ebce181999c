// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/json_impl.h"

namespace yeto {

Json parse_json(std::string_view text, const Json::parser_callback_t& filter) {
  if (nested_too_deeply(text)) {
    constexpr int kSyntaxError = 101;  // the library's own number for it
    throw Json::parse_error::create(kSyntaxError, 0, "it is nested too deeply",
                                    static_cast<const Json*>(nullptr));
  }
  return Json::parse(text, filter);
}

Json try_parse_json(std::string_view text, const Json::parser_callback_t& filter) {
  return nested_too_deeply(text) ? Json(Json::value_t::discarded)
                                 : Json::parse(text, filter, false);
}

Json with_sorted_keys(Json json) {
  if (json.is_object()) {
    json.get_ref<Json::object_t&>().sort();
  }
  if (json.is_structured()) {
    for (Json& child : json) {
      child = with_sorted_keys(std::move(child));
    }
  }
  return json;
}

std::string compact_json(const Json& json) {
  return json.dump(-1, ' ', false, Json::error_handler_t::replace);
}

std::string canonical_json(const Json& json) { return compact_json(with_sorted_keys(json)); }

std::string json_line(const Json& json) { return compact_json(json) + "\n"; }

std::string json_document(const Json& json) {
  return json.dump(2, ' ', false, Json::error_handler_t::replace) + "\n";
}

const Json& member(const Json& json, const char* key) {
  static const Json missing;
  const auto found = json.find(key);
  return found == json.end() ? missing : *found;
}

std::string text_in(const Json& json, const char* key) {
  const Json& value = member(json, key);
  return value.is_string() ? value.get<std::string>() : "";
}

std::optional<double> number_in(const Json& json, const char* key) {
  const Json& value = member(json, key);
  return value.is_number() ? std::optional(value.get<double>()) : std::nullopt;
}

Json or_null(const std::string& text) { return text.empty() ? Json() : Json(text); }

}  // namespace yeto
