// SPDX-License-Identifier: Apache-2.0
// JsonTree: one JSON text as a flat list of values. Written for rows: it keeps the digits of
// numbers, says at which byte a text is damaged, and copies no string that is already in canonical
// form. (nlohmann's tree turns 1.0 and long integers into doubles and reads a tenth as fast.)
//
// Canonical form of a string: UTF-8, with \" \\ \b \f \n \r \t, and \u00xx in lower case for the
// other control characters; nothing else is escaped. Two texts are equal when these forms are.
//
// A tree is used by one thread at a time. Its values and texts hold until the next parse, and
// `text` must live as long. Of members with the same name the last one counts.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/json_text.h"

namespace yeto::data {

inline constexpr std::size_t kJsonDepthMax = yeto::kJsonDepthMax;

enum class JsonKind : std::uint8_t {
  kMissing,
  kNull,
  kFalse,
  kTrue,
  kNumber,
  kString,
  kArray,
  kObject
};
// "a list" and so on, for messages.
std::string_view json_kind_name(JsonKind kind);

struct JsonFault {
  bool encoding = false;  // of the text itself, not of its grammar: a lossy reader can go on
  std::size_t at = 0;     // byte in the text
  std::string_view what;
};

class JsonTree;

// A place in a tree; cheap to copy. A missing member is a value of kind kMissing.
class JsonValue {
 public:
  JsonValue() = default;
  JsonKind kind() const;
  bool is(JsonKind kind_wanted) const { return kind() == kind_wanted; }
  // Missing and null mean the same in every format of rows.
  bool absent() const { return kind() <= JsonKind::kNull; }
  // A string in canonical form, without its quotes, or a number as it was written. Else empty.
  std::string_view text() const;
  // Members of a list or an object; 0 for others.
  std::uint32_t size() const;
  // The last member of that name (canonical form) of an object.
  JsonValue find(std::string_view name) const;

  // for (JsonValue item = list.first(); item; item = item.next())
  // In an object, names and values take turns.
  JsonValue first() const;
  JsonValue next() const;
  explicit operator bool() const { return tree_ != nullptr; }

 private:
  friend class JsonTree;
  JsonValue(const JsonTree* tree, std::uint32_t index, std::uint32_t end)
      : tree_(tree), index_(index), end_(end) {}
  const JsonTree* tree_ = nullptr;
  std::uint32_t index_ = 0;
  std::uint32_t end_ = 0;  // of the list or object it is a member of
};

class JsonTree {
 public:
  // One value with nothing but blanks around it. `text` is shorter than 4 GiB.
  std::optional<JsonFault> parse(std::string_view text);
  JsonValue root() const;

 private:
  friend class JsonValue;
  friend class JsonParser;
  struct Node {
    std::uint32_t begin = 0;  // of the text, in text_ or made_
    std::uint32_t size = 0;   // of the text, or number of members
    std::uint32_t end = 0;    // index after the last node below this one
    JsonKind kind = JsonKind::kNull;
    bool made = false;  // the text was not in canonical form and lies in made_
  };
  std::string_view text_;
  std::string made_;
  std::vector<Node> nodes_;
};

// The value without blanks. Names sorted by their bytes, one of each, or in the order as written.
void append_sorted(JsonValue value, std::string& out);
void append_as_written(JsonValue value, std::string& out);
// The characters that a canonical text stands for.
std::string plain_text(std::string_view canonical);
// The canonical form of UTF-8 text.
std::string canonical_text(std::string_view plain);
// Whether a canonical text holds nothing but blanks.
bool is_blank(std::string_view canonical);
// The JSON text with U+FFFD for each byte that is no UTF-8, each half of a surrogate pair, and NUL.
std::string repaired(std::string_view text);

}  // namespace yeto::data
