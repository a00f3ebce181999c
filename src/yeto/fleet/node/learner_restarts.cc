// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/learner_restarts.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/fleet/run/island_lifecycle.h"

namespace yeto::fleet {

LearnerRestarts::Decision LearnerRestarts::after_failure(int exit, Nanos now) {
  const std::string failure = exit > 128 ? strf("the learner was killed by signal {}", exit - 128)
                                         : strf("the learner exited with code {}", exit);
  if (would_fail_again(exit)) {
    return {failure + "; a restart would fail in the same way"};
  }
  std::erase_if(recent_, [&](Nanos at) { return now - at > 3600 * kSecond; });
  if (std::ssize(recent_) >= max_per_hour_) {
    return {strf("{}; the run's limit of restarts per hour is {}", failure, max_per_hour_)};
  }
  recent_.push_back(now);
  return {failure, std::min<Nanos>(2 * std::ssize(recent_), 30) * kSecond};
}

}  // namespace yeto::fleet
