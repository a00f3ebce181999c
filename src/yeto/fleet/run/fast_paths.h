// SPDX-License-Identifier: Apache-2.0
// How an island comes to run without a fast path that crashes. Its learner names the suspect in
// metrics.jsonl, IslandLifecycle decides, and the journal carries that to every later attempt, on
// any machine. Only python/yeto/learner/fast_paths.py knows which paths there are.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

// Exited::suspect from the crash events after `offset`, which moves to the end of the file.
std::optional<std::string> read_crash_suspect(const std::filesystem::path& metrics,
                                              std::int64_t& offset);

// NAME=VALUE, which tells a learner the paths that were turned off since the run was last resumed.
std::string failed_fast_paths_variable(const RunPaths& paths, int seat);

}  // namespace yeto::fleet
