// SPDX-License-Identifier: Apache-2.0
// The rounds that the trainers of an async RL run have left untrained. Such a run ends once every
// connected trainer has finished, so one that is away at that moment keeps the rest of its share.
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
    bool is_required = true;  // False if it is optional, or joins with `yeto join`.
  };

  std::int64_t rounds_each = 0;
  int trainers = 0;
  std::vector<Trainer> behind = {};  // Without those that have ended early on purpose.

  double trained_share() const;
  std::string text() const;
};

// From the islands' metrics. Nobody is behind in other kinds of runs.
MissingRounds read_missing_rounds(const RunPaths& paths, const RunRecord& record);

}  // namespace yeto::fleet
