// SPDX-License-Identifier: Apache-2.0
// The name of a flag, checked against the flag table at compile time.
#pragma once

#include <cstddef>
#include <initializer_list>
#include <string_view>

namespace yeto::config {

// A literal converts to this only if a row of flags/*.def has that `name`. An alias does not,
// because values are stored under the row's name.
class FlagName : public std::string_view {
 public:
  constexpr FlagName() = default;
  // NOLINTNEXTLINE(google-explicit-constructor): callers pass plain literals.
  consteval FlagName(const char* name) : std::string_view(name, __builtin_strlen(name)) {
    if (!is_in_table(name)) {
      no_flag_has_this_name();
    }
  }

  // For a name that is known only at run time, such as one from a file. It is not copied.
  static constexpr FlagName unchecked(std::string_view name) { return {name.data(), name.size()}; }

 private:
  static constexpr const char* kSortedNames[] = {
#include "flag_names.inc"  // Written by cmake/FlagNames.cmake.
  };

  constexpr FlagName(const char* name, std::size_t size) : std::string_view(name, size) {}

  // The compiler runs this for every use of a flag, and interprets std::binary_search slowly.
  static constexpr bool is_in_table(const char* name) {
    std::size_t begin = 0;
    std::size_t end = std::size(kSortedNames);
    while (begin < end) {
      const std::size_t middle = (begin + end) / 2;
      const int order = __builtin_strcmp(name, kSortedNames[middle]);
      if (order == 0) {
        return true;
      }
      if (order < 0) {
        end = middle;
      } else {
        begin = middle + 1;
      }
    }
    return false;
  }

  // Not constexpr, so a call is a compile error that shows this name.
  static void no_flag_has_this_name();
};

// For loops: `for (const FlagName flag : FlagNames{"data", "val-data"})`.
using FlagNames = std::initializer_list<FlagName>;

}  // namespace yeto::config
