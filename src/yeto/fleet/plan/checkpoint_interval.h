// SPDX-License-Identifier: Apache-2.0
// How often a lone island uploads its state. Pure.
#pragma once

#include <optional>

#include "yeto/fleet/plan/best_buy.h"

namespace yeto::fleet {

// The default of --checkpoint-every. No shorter interval is chosen, or asked for in a warning.
inline constexpr double kCheckpointEveryMinS = 30;

// A quarter of the training, up to the first limit. Nothing if its length is unknown.
std::optional<double> quarter_of_run_s(const PlanRequest& request, const Plan& plan,
                                       const JobSize& size);

// The same machines with the interval at which a token is expected to cost least. With its upload,
// that is at most a quarter of the run, or an hour if its length is unknown, unless this would
// break a limit or raise the cost by more than a quarter.
Purchase with_cheapest_interval(const Purchase& purchase, const JobSize& size);

}  // namespace yeto::fleet
