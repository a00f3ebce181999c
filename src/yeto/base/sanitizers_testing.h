// SPDX-License-Identifier: Apache-2.0
// Sanitizers make a program ten times slower; tests of many repetitions then make fewer.
#pragma once

#include <cstdlib>

namespace yeto {

#if defined(__SANITIZE_ADDRESS__) || defined(__SANITIZE_THREAD__)
inline constexpr bool kSanitized = true;
#elif defined(__has_feature)  // clang
inline constexpr bool kSanitized =
    __has_feature(address_sanitizer) || __has_feature(thread_sanitizer);
#else
inline constexpr bool kSanitized = false;
#endif

#if defined(YETO_EMULATED)
inline constexpr bool kEmulated = true;
#else
inline constexpr bool kEmulated = false;
#endif

// `make check-all` sets the variable for its optimised build.
inline bool full_search() { return std::getenv("YETO_FULL_SEARCH") != nullptr; }

// The size of a long search: `full` in a full search, and otherwise a share of it.
template <class Count>
Count search_size(Count full, int divisor = 10) {
  return full_search() ? full : full / static_cast<Count>(divisor);
}

}  // namespace yeto
