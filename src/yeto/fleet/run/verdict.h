// SPDX-License-Identifier: Apache-2.0
// Which weights a run delivers, and the verdict on them.
#pragma once

#include "yeto/artifact/verdict.h"
#include "yeto/config/versions.h"
#include "yeto/fleet/run/assessment.h"
#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

// Decisions in the journal. The reason of the first is the verdict's name, and the others are also
// the codes of their problems.
inline constexpr const char* kVerdict = "verdict";
inline constexpr const char* kWorseThanBase = "worse_than_base";
inline constexpr const char* kNotPublished = "not_published";

// The controller and a node that uploads straight to the output must make the same choice.
bool prefers_best(config::DeliveryRule rule, const artifact::HeldoutScores& last,
                  const artifact::HeldoutScores& best);

// The scores of the weights of `step`. What their manifest lacks, as that of an export does, comes
// from the islands' evaluations before and after training.
artifact::HeldoutScores scores_of_result(const RunPaths& paths, const artifact::Manifest& manifest,
                                         std::optional<std::int64_t> step);

// The verdict on a run's last weights, or on its best version. The manifest's scores by row decide.
// Where they cannot, the run's means do; those never speak for weights that were not evaluated.
artifact::Verdict verdict_of_result(const artifact::Manifest& manifest, const RunFacts& facts,
                                    bool is_best);

}  // namespace yeto::fleet
