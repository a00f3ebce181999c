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

struct NewerLogin {
  std::vector<std::string> clouds = {};  // Whose credentials are new; "hub" counts as one.
  std::string history = {};              // To pass next time. Empty if the run needs no login.
  std::map<std::string, std::string> head_files = {};  // By their path below the head's home.
  std::string head_lines = {};                         // For the head; see relay/renewed_login.h.
  std::string own_lines = {};                          // The same for this machine.
};

// The credentials of this process that are not in `history`, which is JSON, and null at first.
Result<NewerLogin> find_newer_login(const RunRecord& record, const std::string& history);

struct HandoverCheck {
  std::vector<std::string> notes = {};
  std::vector<std::string> names = {};  // of the variables that would travel
};

// Uses each store with only what the head and the nodes would get, and compares the lifetimes of
// the credentials with --max-hours. With --dry-run it writes nothing.
Result<HandoverCheck> check_handover(const RunRecord& record);

}  // namespace yeto::fleet
