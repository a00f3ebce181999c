// SPDX-License-Identifier: Apache-2.0
// hosts.yaml: machines of one's own, for ssh slots that name none. Pure functions.
//   - {host: me@box1, gpu: 8xh100, pool: lab, price: 12.5}
#pragma once

#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

struct KnownHost {
  Slot slot;  // of one node
  std::string pool;
  double usd_h = 0;  // what an hour of the whole host is counted as
};

// kConfig with the line.
Result<std::vector<KnownHost>> parse_hosts(const std::string& text, const std::string& file);

// Whether the slot leaves its hosts to that file.
bool takes_any_host(const Slot& slot);
// The slot on each group of hosts that fits it, the cheapest first; no host is in two.
std::vector<Slot> on_hosts(const Slot& slot, std::vector<KnownHost> hosts);

struct HostAssignment {
  std::vector<Slot> slots;
  std::vector<std::string> shortages;  // one sentence for each kind of slot that got no host
};
// Gives each slot that leaves its hosts open, or has several to choose from, the first free ones.
// A host serves one island. A slot that finds none stays as it is.
HostAssignment assign_hosts(const std::vector<Slot>& slots, const std::vector<KnownHost>& hosts);
// Dollars an hour for the hosts that the slot names; unlisted ones cost nothing.
double price_of_hosts(const Slot& slot, const std::vector<KnownHost>& hosts);

}  // namespace yeto::fleet
