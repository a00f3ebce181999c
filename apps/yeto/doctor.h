// SPDX-License-Identifier: Apache-2.0
// Parts of `yeto doctor`.
#pragma once

#include <string>
#include <vector>

#include "yeto/bridge/bridge.h"
#include "yeto/fleet/spec/gpu.h"

namespace yeto::apps {

struct Diagnosis {
  std::string check;
  std::string verdict;  // ok, fixed, unknown or bad
  std::string found;
  std::string next;  // what to type; may be empty
};

// Both block, and have the errors of the bridge to SkyPilot.
// The ports of its server; with `fix` they are moved where they are taken.
Result<std::vector<Diagnosis>> diagnose_server(bridge::Bridge& sky, bool fix);
// Regions and clock of an account, and its quotas for those of `choices` that are on its cloud.
Result<std::vector<Diagnosis>> diagnose_account(bridge::Bridge& sky, const std::string& cloud,
                                                const std::vector<fleet::Slot>& choices);

}  // namespace yeto::apps
