// SPDX-License-Identifier: Apache-2.0
// The flags that say what a run has trained, for people to read. Pure.
#pragma once

#include <string>
#include <vector>

#include "yeto/fleet/spec/record.h"

namespace yeto::fleet {

struct RunSetting {
  std::string name;         // Of the flag, without dashes.
  std::string value;        // With stars in place of secrets. Empty if the flag is not set.
  bool is_primary = false;  // The user gave it, or it is the rate, the batch or the epochs.
};

// In the order of the help. Flags that have no effect on this run are left out.
std::vector<RunSetting> settings_of(const RunRecord& record);

// The value of --best-metric, or empty.
std::string best_metric_of(const RunRecord& record);

}  // namespace yeto::fleet
