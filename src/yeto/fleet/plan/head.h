// SPDX-License-Identifier: Apache-2.0
// The head node: how fast the syncer is on it, and which instance type pays for itself. Pure
// functions.
#pragma once

#include <string>
#include <vector>

#include "yeto/fleet/plan/best_buy.h"

namespace yeto::fleet {

// What each island gets of its own link and TLS thread, and of the head's network and TLS threads.
double shared_bytes_s(double link_bit_s, double islands, const Exchange& exchange,
                      const Priors& priors);

// Seconds until the syncer has received the pushes of so many islands with such a link.
double push_s(const Link& link, double islands, const Exchange& exchange, const Priors& priors);

// Seconds from an island's last backward pass to its new weights, if all push gradients at once.
double gradient_round_trip_s(const Pace& pace, double islands, const Exchange& exchange,
                             const Priors& priors);

// The instance types whose price is known in the syncer's region.
std::vector<HeadType> head_types(const Job& job);

// The hourly price of a head node on `cloud` with enough memory for the job.
double head_usd_h(const config::FlagValues& flags, const Workload& job, const std::string& cloud);

// Plans the head's memory and price for the fleet's islands and the request's codec.
void size_head(PlanRequest& request, const Plan& fleet);

// The same islands, with the head node in the place and of the type that learn most per dollar.
Purchase with_best_head(PlanRequest request, const TrafficFreedom& freedom, const Plan& fleet);

}  // namespace yeto::fleet
