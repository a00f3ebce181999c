// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/startup.h"

#include "yeto/base/format.h"

namespace yeto::sync {

void Startup::on_join(Seat seat) {
  first_join_at_ = first_join_at_.value_or(out_.now());
  awaited_.erase(seat);
}

void Startup::try_start(const Readiness& ready) {
  obstacle_ = ready.obstacle.empty() ? find_obstacle(ready) : ready.obstacle;
  if (obstacle_.empty()) {
    started_at_ = out_.now();
  }
}

std::string Startup::find_obstacle(const Readiness& ready) const {
  const bool is_finished = ending_.origin() == Ending::Origin::kFinished;
  if (!options_.fixed_roster.empty() && !ending_.is_requested() && !is_finished) {
    return fixed_roster_.pause().value_or("");
  }
  if (ready.islands == 0 && !is_finished) {
    return "no learner is connected";
  }
  if (ending_.is_requested()) {
    return {};  // Any island is enough for the last sweep.
  }
  if (ending_.origin() != Ending::Origin::kReopened && (ready.has_trained || !awaited_.empty())) {
    return awaits_reconnects() && !ready.is_faster_without_missing
               ? strf("waiting for {} islands to reconnect", awaited_.size())
               : std::string{};
  }
  const bool is_late = first_join_at_ && out_.now() >= *first_join_at_ + options_.start_timeout;
  return ready.islands >= options_.learners || (is_late && ready.islands >= quorum_)
             ? std::string{}
             : strf("{} of {} learners joined", ready.islands, options_.learners);
}

}  // namespace yeto::sync
