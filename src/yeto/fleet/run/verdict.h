// SPDX-License-Identifier: Apache-2.0
// Which weights a run delivers, and how they score against its start.
#pragma once

#include "yeto/artifact/scores.h"
#include "yeto/config/versions.h"
#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

// A decision in the journal, and the code of its problem.
inline constexpr const char* kWorseThanBase = "worse_than_base";

// The controller and a node that uploads straight to the output must make the same choice.
bool prefers_best(config::DeliveryRule rule, const artifact::HeldoutScores& last,
                  const artifact::HeldoutScores& best);

// The scores of the weights of `step`. What their manifest lacks, as that of an export does, comes
// from the islands' evaluations before and after training.
artifact::HeldoutScores scores_of_result(const RunPaths& paths, const artifact::Manifest& manifest,
                                         std::optional<std::int64_t> step);

}  // namespace yeto::fleet
