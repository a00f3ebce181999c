// SPDX-License-Identifier: Apache-2.0
// Gives a running run the credentials that the launching machine has got since the launch. Calls
// block, and may come from several processes at once.
#pragma once

#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

// At a launch or a resume: notes which credentials the run starts with, but not their values.
Status note_first_login(const RunPaths& paths, const RunRecord& record);

// Hands this process's credentials to the run's controller and follower, if the run has never had
// them. Returns the clouds whose credentials were new. Fails, and hands nothing over, if they
// cannot use the run's stores or do not see its machines: they may be those of another account.
Result<std::vector<std::string>> hand_over_newer_login(const RunPaths& paths,
                                                       const RunRecord& record);

}  // namespace yeto::fleet
