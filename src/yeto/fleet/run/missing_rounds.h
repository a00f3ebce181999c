// SPDX-License-Identifier: Apache-2.0
// The rounds that the trainers of an async RL run have left untrained. Such a run ends once every
// connected trainer has finished. Those take over the rounds of a lost one, but only until then.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

// The `what` of the decision in the journal whose reason is MissingRounds::text().
inline constexpr const char* kRoundsMissing = "rounds_missing";

struct MissingRounds {
  struct Trainer {
    int seat = 0;
    std::int64_t trained = 0;
    std::int64_t planned = 0;
    bool is_required = true;  // False if it is optional, or joins with `yeto join`.
  };

  double trained_share = 1;
  std::vector<Trainer> behind = {};  // Without those that have ended early on purpose.

  std::string text() const;
};

// From the islands' metrics. Nobody is behind in other kinds of runs.
MissingRounds read_missing_rounds(const RunPaths& paths, const RunRecord& record);

}  // namespace yeto::fleet
