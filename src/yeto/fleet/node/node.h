// SPDX-License-Identifier: Apache-2.0
// The node daemon: all that happens on one machine of an island, from its ticket to the learner's
// end. It works in the current folder, of which it makes a part of the run's. Transfers of state
// and rescues have threads of their own.
#pragma once

#include <functional>
#include <optional>

#include <filesystem>
#include "yeto/fleet/relay/messages.h"
#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

// In the boot folder of a rented node: an encoded Reply with its spec, since the head node may need
// minutes more to open its relay. It has secrets, so the node removes it.
inline constexpr const char* kEarlySpec = "early-spec";

// How a node that must leave ends its learner.
enum class Urgency {
  kAfterPush,      // A learner that exchanges weights first pushes all that it has trained.
  kAfterSnapshot,  // It has --preempt-grace.
  kAtOnce,
};

struct NodeOptions {
  Ticket ticket;
  std::string version;  // of this program
  // Of a machine that joins by itself: what it offers. Its log is then printed too, it restarts its
  // learner, and it returns with the certificate in its folder, which it deletes when the run ends.
  std::optional<Slot> offered = {};
  bool install = false;  // the Python is ours, and gets what the learner needs
  std::function<bool()> must_leave;
  std::string name = {};  // for the log
  std::filesystem::path copies =
      {};  // absolute; inputs that are found there by digest are not fetched
  std::function<Urgency()> urgency = [] { return Urgency::kAfterSnapshot; };
};

// The learner's exit code; 0 if it was told to leave. kTicket, kUnreachable, kNodeUnfit, kDamaged
// (an input), kSetup.
Result<int> run_node(const NodeOptions& options);

// What the run would ask of a machine that joins, after its preflight. The ticket stays good.
Result<NodeSpec> look_at_run(const NodeOptions& options);

}  // namespace yeto::fleet
