// SPDX-License-Identifier: Apache-2.0
// Where a lone island writes, in a run whose state and result bypass the controller. Pure.
#pragma once

#include <optional>
#include <string>

#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

// The run's own folder in its control store. None without that store.
Place control_folder(const RunRecord& record);

struct BucketPlaces {
  std::string state;     // The checkpoint's copy.
  std::string versions;  // The best and the saved ones.
  std::string result;    // A remote --output, or else where its weights are downloaded from.
};

// Nothing for any other run; see state_goes_to_bucket().
std::optional<BucketPlaces> bucket_places_of(const RunRecord& record);
// NAME=VALUE for the syncer and the island of such a run.
std::vector<std::string> bucket_env(const RunRecord& record);

}  // namespace yeto::fleet
