// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/rent/provider.h"

#include <charconv>

#include "yeto/base/format.h"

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

}  // namespace yeto::fleet
