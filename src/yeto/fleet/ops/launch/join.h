// SPDX-License-Identifier: Apache-2.0
// `yeto join`: issues tickets for a run, and adds this machine to a run with a ticket.
#pragma once

#include "yeto/fleet/node/node.h"
#include "yeto/fleet/ops/context.h"
#include "yeto/fleet/relay/messages.h"

namespace yeto::fleet::ops {

// Fails with kConflict for a flag that has no meaning with, or without, --issue.
Status check_join_flags(const FlagValues& flags);

// Applies --seats, --uses and --expires. Fails with kConflict if the run accepts no more islands.
Result<std::vector<Ticket>> issue_tickets(const RunPaths& paths, const FlagValues& flags);

struct Joined {
  int exit = 0;
  std::optional<NodeSpec> plan;  // With --dry-run: what the run would ask of this machine.
};
// Runs the node daemon until the run ends, --max-hours pass, or the caller is interrupted. The
// daemon writes its own log, and changes the current directory to its JoinFolder.
Result<Joined> join_run(const Ticket& ticket, const FlagValues& flags, const Context& context,
                        std::function<Urgency()> urgency);

}  // namespace yeto::fleet::ops
