// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/rent/provider.h"

#include <algorithm>
#include <charconv>
#include <cstdlib>

#include "yeto/base/format.h"
#include "yeto/base/words.h"

namespace yeto::fleet {

std::string MachineName::text() const {
  return seat == kHeadSeat ? strf("{}-head-a{}", run, attempt)
                           : strf("{}-l{}-a{}", run, seat, attempt);
}

std::optional<MachineName> MachineName::parse(const std::string& text) {
  const std::size_t last = text.rfind("-a");
  const std::size_t before = last == text.npos || last == 0 ? text.npos : text.rfind('-', last - 1);
  if (before == text.npos || before + 2 > last) {
    return std::nullopt;
  }
  MachineName out{text.substr(0, before), kHeadSeat, 0};
  std::from_chars(text.data() + before + 2, text.data() + last, out.seat);
  std::from_chars(text.data() + last + 2, text.data() + text.size(), out.attempt);
  return out.text() == text ? std::optional(out) : std::nullopt;
}

bool made_nothing(ErrorCode code) {
  return code == ErrorCode::kNoCapacity || code == ErrorCode::kQuota ||
         code == ErrorCode::kPermission || code == ErrorCode::kCloudRule ||
         code == ErrorCode::kRateLimited || code == ErrorCode::kSetup;
}

std::optional<Nanos> retry_after(const Error& error) {
  constexpr double kPauseMaxS = 300;  // machines must still be given back within the teardown
  std::string words = plain_name(error.what);
  std::ranges::replace(words, ' ', '-');
  for (const std::string_view mark : {"retry-after", "retry-in", "try-again-in"}) {
    const std::size_t at = words.find(mark);
    if (error.code != ErrorCode::kRateLimited || at == words.npos) {
      continue;
    }
    const char* number =
        words.c_str() + std::min(words.find_first_not_of("-:='\"", at + mark.size()), words.size());
    char* unit = nullptr;
    const double count = std::strtod(number, &unit);
    const std::string_view rest = unit + (*unit == '-' ? 1 : 0);
    const double unit_s = rest.starts_with("ms") || rest.starts_with("milli") ? 0.001
                          : rest.starts_with('m')                             ? 60
                          : rest.starts_with('h')                             ? 3600
                                                                              : 1;
    if (count > 0) {
      return from_seconds(std::min(count * unit_s, kPauseMaxS));
    }
  }
  return std::nullopt;
}

}  // namespace yeto::fleet
