// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/hosts.h"

#include <algorithm>
#include <utility>

namespace yeto::fleet {

bool takes_any_host(const Slot& slot) {
  return slot.cloud == "ssh" && (slot.hosts.empty() || slot.hosts.front().starts_with("pool/"));
}

std::vector<Slot> on_hosts(const Slot& slot, const std::vector<KnownHost>& hosts) {
  std::vector<Slot> out;
  std::vector<std::string> group;
  for (const KnownHost& host : hosts) {
    const bool fits =
        slot.gpu.empty() || (host.slot.gpu == slot.gpu && host.slot.count >= slot.count);
    if (fits && (slot.hosts.empty() || slot.hosts.front() == "pool/" + host.pool)) {
      group.push_back(host.slot.hosts.front());
    }
    if (std::ssize(group) == slot.nodes) {
      out.push_back(slot.gpu.empty() ? host.slot : slot);
      out.back().options = slot.options;
      out.back().hosts = std::exchange(group, {});
    }
  }
  return out;
}

double price_of_hosts(const Slot& slot, const std::vector<KnownHost>& hosts) {
  const std::vector<Slot> named = takes_any_host(slot) ? on_hosts(slot, hosts) : std::vector{slot};
  double usd_h = 0;
  for (const std::string& name : named.empty() ? slot.hosts : named.front().hosts) {
    const auto known = std::ranges::find_if(
        hosts, [&](const KnownHost& host) { return host.slot.hosts.front() == name; });
    usd_h += known == hosts.end() ? 0 : known->usd_h;
  }
  return usd_h;
}

}  // namespace yeto::fleet
