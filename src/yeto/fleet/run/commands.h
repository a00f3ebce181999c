// SPDX-License-Identifier: Apache-2.0
// The command lines of a run's processes. Secrets appear as file names only.
#pragma once

#include <string>
#include <vector>

#include "yeto/fleet/run/run_record.h"
#include "yeto/fleet/spec/child_flags.h"
#include "yeto/net/address.h"

namespace yeto::fleet {

std::vector<std::string> syncer_argv(const RunRecord& record, const RunPaths& paths, bool resume);
// Of an island on the controller's machine.
std::vector<std::string> island_argv(const RunRecord& record, const RunPaths& paths, int seat);
// The flags of the island's program, on machines like `slot`.
std::vector<std::string> island_flags(const RunRecord& record, const RunPaths& paths, int seat,
                                      const Slot& slot);
// Variables set for an island besides those inherited.
std::vector<std::string> island_env(const RunRecord& record, const Slot& slot,
                                    const IslandSpec& spec = {});
// Which accelerators of this machine are the island's, and where it finds the code of an RL run.
std::vector<std::string> seat_env(const RunRecord& record, const RunPaths& paths, int seat);
// Where the syncer listens. Port 0: any, also for the relay.
net::Address listen_address(const RunRecord& record);
// The port after the syncer's. Proxies often allow only 443, so if that is named, they swap.
std::uint16_t relay_port(const RunRecord& record);
// Makes exported/ of the checkpoint.
std::vector<std::string> export_argv(const RunRecord& record, const RunPaths& paths);
std::vector<std::string> finish_argv(const RunRecord& record, const RunPaths& paths, StopMode mode);
std::vector<std::string> plot_argv(const RunRecord& record, const RunPaths& paths,
                                   const std::filesystem::path& out);
// Sends artifacts/ to the run's output.
std::vector<std::string> send_argv(const RunRecord& record, const RunPaths& paths);
// "<name>-<run6>-l<seat>-a<attempt>", "<name>-<run6>-syncer-a<attempt>"; never used twice.
std::string process_token(const RunRecord& record, int who, int attempt);

}  // namespace yeto::fleet
