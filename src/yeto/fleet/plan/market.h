// SPDX-License-Identifier: Apache-2.0
// What the clouds say at the time of a plan; by default what the tables say. Plain values.
#pragma once

#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "yeto/fleet/catalogue/catalogue.h"

namespace yeto::fleet {

// Machines that come from one stock, in whichever zone.
struct Pool {
  std::string cloud;
  std::string region;
  std::string instance_type;
  bool spot = false;
  auto operator<=>(const Pool&) const = default;
};

inline Pool pool_of(const Offer& offer) {
  return {offer.cloud, offer.region, offer.instance_type, offer.spot};
}

// Whether so many machines can be had at once.
struct Ask {
  Pool pool;
  int nodes = 1;
  auto operator<=>(const Ask&) const = default;
};

// The answer. Nothing: the cloud does not say.
struct Capacity {
  std::optional<double> score;       // 0 to 10
  std::optional<double> vcpus_free;  // of the quota
  std::string quota;                 // its name; pools of a region that name the same one share it
  std::map<std::string, double> zones = {};  // scores, where the cloud tells them apart
};

struct Market {
  std::vector<Offer> offers = catalogue().offers;
  std::map<Ask, Capacity> capacity;
  std::set<std::string> closed;         // clouds without credentials
  std::set<std::string> opted_in = {};  // AWS regions and zones that the account is known to have

  // Whether an account must opt in to the offer's region or zone, and this one may not have.
  bool lacks_region(const Offer& offer) const;
  bool lacks_zone(const Offer& offer) const;
};

}  // namespace yeto::fleet
