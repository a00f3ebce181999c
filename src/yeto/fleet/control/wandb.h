// SPDX-License-Identifier: Apache-2.0
// The login to Weights & Biases, for a run with --wandb.
#pragma once

#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

struct WandbLogin {
  std::vector<std::string> variables = {};  // NAME=VALUE: what a head node needs to log in
  std::string note = {};                    // why the key could not be verified
};

// Checks the client, the project's name and the API key; with `verify` it asks the server too.
// Fails with kSetup, kConfig or kPermission. Empty without --wandb. Blocks.
Result<WandbLogin> find_wandb_login(const RunRecord& record, bool verify);

}  // namespace yeto::fleet
