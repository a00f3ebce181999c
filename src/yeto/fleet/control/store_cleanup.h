// SPDX-License-Identifier: Apache-2.0
// What a run that has succeeded removes from its bucket. Calls block.
#pragma once

#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

// Removes the cache, and all snapshots but each island's newest, from the stores that Yeto has
// placed itself; with --discard-checkpoint also those and the RL store. A store that the user has
// named stays as it is. A failure is only logged.
void clean_up_stores(const RunRecord& record);

}  // namespace yeto::fleet
