// SPDX-License-Identifier: Apache-2.0
// What a node needs of the submitter: files, flags that name its copies of them, and secrets. A
// file /a/b is inputs/a/b everywhere else, so folders and patterns mean what they meant.
#pragma once

#include "yeto/fleet/relay/messages.h"
#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

// Those of this machine that learners read, and no others: what else lies beside them stays here.
Result<std::vector<std::filesystem::path>> input_files(const FlagValues& flags);
// Links them into the run's folder, and lists them with the parent's files and their digests.
Status stage_inputs(const RunPaths& paths, const RunRecord& record);
Result<std::vector<FileEntry>> read_inputs(const RunPaths& paths);

enum class Holder { kNode, kHead };
// NAME=VALUE of this environment, for the Hub and the stores that the run's flags name, and those
// of --reward-env and --rollout-url.
std::vector<std::string> secrets_for(Holder holder, const RunSpec& spec);

// Without inputs and rank. Thread-safe.
NodeSpec node_spec(const RunRecord& record, int seat, const Slot& slot);

}  // namespace yeto::fleet
