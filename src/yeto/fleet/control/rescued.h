// SPDX-License-Identifier: Apache-2.0
// What orphaned islands save (node/rescue.h), seen from the controller and the launching machine.
// Thread-safe; calls block.
#pragma once

#include "yeto/fleet/relay/messages.h"
#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

// What the nodes of this island are told about rescues.
RescueSpec rescue_spec(const RunPaths& paths, const RunRecord& record, int seat, const Slot& slot);
// Whether nodes need the credentials of --output.
bool rescues_to_output(const RunRecord& record);

// Brings rescued state into the run folder if it is newer. Returns sentences for the user that say
// where the rescued results are, and which places could not be read.
Result<std::vector<std::string>> fetch_rescued(const RunPaths& paths, const RunRecord& record);

// The snapshot of a remote lone island in the run folder, if it is newer than the checkpoint there.
std::optional<std::filesystem::path> rescued_snapshot(const RunPaths& paths,
                                                      const RunRecord& record);

// Does nothing unless `state` shows a delivered result that is complete. A failure is only logged.
void remove_rescued(const RunPaths& paths, const RunRecord& record, const StoredState& state);

}  // namespace yeto::fleet
