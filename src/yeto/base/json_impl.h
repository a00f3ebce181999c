// SPDX-License-Identifier: Apache-2.0
// The one door to nlohmann's JSON, for .cc files only: it is a heavy header.
//
// By itself the library casts whatever number stands where an integer is asked for: 2.5 becomes 2,
// -1 the largest count, and 1e48 is undefined behaviour. Through this header get<T>(), value() and
// every conversion that rests on them throw Json::type_error instead, as they do for a text. All
// files of a program must agree on that, so scripts/tidy.py lets no other include the library.
#pragma once

#include <cmath>
#include <concepts>
#include <cstdint>
#include <limits>
#include <nlohmann/json.hpp>
#include <optional>
#include <string>
#include <string_view>
#include <utility>

#include "yeto/base/json_object.h"
#include "yeto/base/json_text.h"

namespace yeto {

// The only JSON type: each further one is compiled again in every unit that uses it. Objects keep
// the order in which their keys were added or read.
using Json = nlohmann::basic_json<JsonObject>;

template <class T>
concept WholeNumber = std::integral<T> && !std::same_as<T, bool> && !std::same_as<T, char>;

// The value, if it is a number that T holds exactly (3.0 is one). For readers that do not throw.
template <WholeNumber T, class Json>
std::optional<T> whole_number(const Json& json) {
  const auto if_in_range = [](auto value) {
    return std::in_range<T>(value) ? std::optional(static_cast<T>(value)) : std::nullopt;
  };
  if (const auto* value = json.template get_ptr<const std::uint64_t*>()) {
    return if_in_range(*value);
  }
  if (const auto* value = json.template get_ptr<const std::int64_t*>()) {
    return if_in_range(*value);
  }
  // Above 2^53 a double stands for several integers, and the text may have held any of them.
  const auto* value = json.template get_ptr<const double*>();
  if (value != nullptr && std::abs(*value) < 0x1p53 && *value == std::trunc(*value)) {
    return if_in_range(static_cast<std::int64_t>(*value));
  }
  return std::nullopt;
}

// As Json::parse, but a text that is nested too deeply is a Json::parse_error too.
Json parse_json(std::string_view text, const Json::parser_callback_t& filter = nullptr);
// The same without exceptions: the value is_discarded() if the text is refused.
Json try_parse_json(std::string_view text, const Json::parser_callback_t& filter = nullptr);

// Sorts the keys of all objects, at any depth, by their bytes.
Json with_sorted_keys(Json json);

// These four replace bytes that are not UTF-8.
std::string compact_json(const Json& json);    // without spaces
std::string canonical_json(const Json& json);  // also with sorted keys, for digests and comparisons
std::string json_line(const Json& json);       // without spaces, and with a final newline
std::string json_document(const Json& json);   // indented, and with a final newline

// For JSON that other programs wrote. A member that is missing or has another type is empty.
const Json& member(const Json& json, const char* key);
std::string text_in(const Json& json, const char* key);
std::optional<double> number_in(const Json& json, const char* key);

// The text or value, or null if it is empty.
Json or_null(const std::string& text);
template <class T>
Json or_null(const std::optional<T>& value) {
  return value ? Json(*value) : Json(nullptr);
}

}  // namespace yeto

template <yeto::WholeNumber T>
struct nlohmann::adl_serializer<T, void> {
  template <class Json>
  static void from_json(const Json& json, T& out) {
    constexpr int kWrongType = 302;  // the library's own number for it
    const std::optional<T> value = yeto::whole_number<T>(json);
    if (!value) {
      throw Json::type_error::create(
          kWrongType,
          "type must be a whole number from " + std::to_string(std::numeric_limits<T>::min()) +
              " to " + std::to_string(std::numeric_limits<T>::max()) + ", but is " +
              (json.is_number() ? json.dump() : json.type_name()),
          &json);
    }
    out = *value;
  }
  template <class Json>
  static void to_json(Json& json, T value) noexcept {
    nlohmann::to_json(json, value);
  }
};

// YETO_JSON_FIELDS(Type, fields…) converts a struct to and from an object with those keys. With
// YETO_OPTIONAL_JSON_FIELDS, a missing key leaves its field unchanged. The library's own macros
// know only nlohmann::json before its version 3.12.
#define YETO_JSON_FIELDS(...) YETO_JSON_CONVERSIONS(YETO_JSON_READ, __VA_ARGS__)
#define YETO_OPTIONAL_JSON_FIELDS(...) YETO_JSON_CONVERSIONS(YETO_JSON_READ_OPTIONAL, __VA_ARGS__)
#define YETO_JSON_WRITE(field) json[#field] = value.field;
#define YETO_JSON_READ(field) json.at(#field).get_to(value.field);
#define YETO_JSON_READ_OPTIONAL(field) value.field = json.value(#field, value.field);
#define YETO_JSON_CONVERSIONS(read, Type, ...)                              \
  inline void to_json(::yeto::Json& json, const Type& value) {              \
    NLOHMANN_JSON_EXPAND(NLOHMANN_JSON_PASTE(YETO_JSON_WRITE, __VA_ARGS__)) \
  }                                                                         \
  inline void from_json(const ::yeto::Json& json, Type& value) {            \
    NLOHMANN_JSON_EXPAND(NLOHMANN_JSON_PASTE(read, __VA_ARGS__))            \
  }
