// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/fixed_roster.h"

#include "yeto/base/format.h"

namespace yeto::sync {

// Seats that cannot answer now, with the reason in words.
std::map<Seat, std::string> FixedRoster::missing_seats(const LiveTest& is_live) const {
  std::map<Seat, std::string> out;
  for (const Seat seat : options_.fixed_roster) {
    const Member* member = roster_.find(seat);
    if (member == nullptr) {
      out[seat] = "it has not joined";
    } else if (!member->present()) {
      out[seat] = member->gone_reason;
    } else if (!member->conn) {
      out[seat] = "its socket is closed";
    } else if (!is_live(*member)) {
      out[seat] = "it is making no progress";
    }
  }
  return out;
}

void FixedRoster::watch(const LiveTest& is_live, bool has_begun, Nanos now) {
  const std::map<Seat, std::string> missing = missing_seats(is_live);
  std::erase_if(missing_since_, [&](const auto& it) { return !missing.contains(it.first); });
  std::string names;
  std::string overdue;
  for (const auto& [seat, why] : missing) {
    const Nanos since = missing_since_.try_emplace(seat, now).first->second;
    names += strf("{}island {} ({})", names.empty() ? "" : ", ", seat, why);
    if (now >= since + options_.recover_timeout) {
      overdue += strf("{}{}", overdue.empty() ? "" : ", ", seat);
    }
  }
  pause_ = missing.empty() ? std::nullopt : std::optional("the fixed roster waits for " + names);
  if (has_begun && !overdue.empty() && !failure_) {
    failure_ = strf(
        "seats {} of the fixed roster did not come back within {:.0f} s; start them again and "
        "resume the run from its checkpoint",
        overdue, seconds(options_.recover_timeout));
  }
}

}  // namespace yeto::sync
