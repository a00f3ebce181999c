// SPDX-License-Identifier: Apache-2.0
// The credentials that a run's head and nodes get. The bridge's part `credentials` finds them in
// variables and in the files of each cloud's own tools. Thread-safe; calls block. Errors are
// kPermission (none, or not enough), kSetup, and those of a store.
#pragma once

#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

struct Handover {
  std::vector<std::string> variables = {};  // NAME=VALUE, with those of secrets_for
  Nanos renew_after = 0;                    // 0: they need no renewal
};

// Also writes the files for the head's home below `home`.
Result<Handover> handover_for_head(const RunRecord& record, const std::filesystem::path& home);
// Call it where the controller runs.
Result<Handover> handover_for_nodes(const RunRecord& record);
// For the process that uploads an orphan's work to --output. Empty if the run has no such islands.
Result<Handover> handover_for_rescue(const RunRecord& record);
// When the first of the controller's credentials expires, in wall time, if that is known.
std::optional<Nanos> credentials_expiry(const RunRecord& record);

struct HandoverCheck {
  std::vector<std::string> notes = {};
  std::vector<std::string> names = {};  // of the variables that would travel
};

// Uses each store with only what the head and the nodes would get, and compares the lifetimes of
// the credentials with --max-hours. With --dry-run it writes nothing.
Result<HandoverCheck> check_handover(const RunRecord& record);

}  // namespace yeto::fleet
