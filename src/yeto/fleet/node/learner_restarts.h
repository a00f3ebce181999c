// SPDX-License-Identifier: Apache-2.0
// Decides whether a machine of `yeto join` restarts a learner that has failed.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "yeto/base/clock.h"

namespace yeto::fleet {

class LearnerRestarts {
 public:
  struct Decision {
    std::string failure;
    std::optional<Nanos> pause = {};  // Before the restart; nothing if there is none.
  };

  explicit LearnerRestarts(int max_per_hour) : max_per_hour_(max_per_hour) {}
  // `exit` has a signal as 128 plus its number.
  Decision after_failure(int exit, Nanos now);

 private:
  const int max_per_hour_;
  std::vector<Nanos> recent_;
};

}  // namespace yeto::fleet
