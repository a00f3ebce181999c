// SPDX-License-Identifier: Apache-2.0
// A YAML or JSON file as a tree that remembers which keys were read, so that none is overlooked.
// Not thread-safe.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/config/flag_error.h"

namespace yeto::translate {

using Names = std::string_view;  // As is_among() takes them.

struct Node {
  enum class Kind : std::uint8_t { kNull, kScalar, kList, kMap };
  Kind kind = Kind::kNull;
  std::string key;  // An item of a list has the key of the list.
  std::string text;
  std::vector<Node> children;
  config::FilePlace place;
  std::string path = {};      // The keys from the root to here, joined by dots.
  bool holds_anchor = false;  // Another key of the file uses this value by an alias.
  mutable bool was_read = false;

  explicit operator bool() const { return kind != Kind::kNull; }
  bool is_map() const { return kind == Kind::kMap; }
  // Not null, false, 0, "none" or empty. For a boolean key, use Translation::boolean.
  bool is_on() const;
  bool has_null(std::string_view name) const;  // The key is there, without a value.
  // The first of these keys that has a value, or a null node.
  const Node& find(Names keys) const;
  // The same, and the key counts as translated.
  const Node& take(Names keys) const;
  // Removes the keys with this path, or else those whose path ends so. Returns them.
  std::vector<Node> erase(std::string_view name);
};

// Aliases and merge keys are resolved. Of a repeated key the last counts, as in PyYAML.
// kConfig if the text is not a map, or expands to too much.
Result<Node> parse_document(const std::string& text, const std::string& file);

}  // namespace yeto::translate
