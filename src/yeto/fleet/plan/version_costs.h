// SPDX-License-Identifier: Apache-2.0
// What evaluations and the uploads of versions add to a job. It follows
// python/yeto/learner/versions/agenda.py. Pure.
#pragma once

#include "yeto/fleet/plan/planner.h"

namespace yeto::fleet {

struct VersionCosts {
  double evaluations = 0;   // With those before and after training, and of saved versions.
  double evaluation_s = 0;  // By which they delay the run.
  double uploads = 0;       // Of saved and best versions.
  double upload_wait_s = 0;
  double traffic_usd = 0;
};

struct TrainingLength {
  double steps = 0;  // Of each island; in RL, rounds.
  double tokens = 0;
  double seconds = 0;
};

VersionCosts version_costs(const Job& job, const Plan& plan, const JobSize& size,
                           const TrainingLength& length);

}  // namespace yeto::fleet
