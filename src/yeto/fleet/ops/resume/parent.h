// SPDX-License-Identifier: Apache-2.0
// --resume-from and --branch-from: the parent is brought here, checked and compared before any
// model is loaded, and a copy of it stays with the run.
#pragma once

#include "yeto/adapter/model_identity.h"
#include "yeto/fleet/ops/launch/launch.h"

namespace yeto::fleet::ops {

// Fetches and verifies it, and sets `launch.start`.
Status find_parent(Launch& launch, const Context& context);
// Fails with each difference from the parent that is not allowed. The others become notes.
Checked compare_with_parent(Launch& launch, Facts& facts);
// Copies the parent into the run's folder, where restarted islands find it.
Status keep_parent(const StartingPoint& begin, const RunPaths& paths);

// The digest that manifests record of --model. A model on the Hub is downloaded for it.
Result<adapter::ModelIdentity> identity_of_model(const FlagValues& flags);

// Calls migrate::accept_todays_rules() with the launch's check, and adds its note. False if
// `stored` stays as it is.
bool upgrade_to_check(RunRecord& stored, Launch& launch, std::uint64_t term, double tokens);

}  // namespace yeto::fleet::ops
