// SPDX-License-Identifier: Apache-2.0
// At which amount --max-cost stops a run. The controller, the status, the plan, a launch and a
// resume all ask here. Pure.
#pragma once

#include <algorithm>

namespace yeto::fleet {

// Kept back of a limit: half for the last merge, and half for delivery and teardown.
inline constexpr double kStopReserveS = 600;

// What it costs to end a run without losing a step.
struct StopCosts {
  double usd_h = 0;  // Of all its machines and their disks.
  double last_download_usd = 0;
  double save_usd = 0;  // For the running step and the upload of its state, once that is measured.
  double reserve_s = kStopReserveS;
};

// The spending at which the run is asked to finish. The download gets at most half of the limit,
// and saving at most half of the rest.
inline double stop_at_usd(double limit_usd, const StopCosts& costs) {
  double left = limit_usd - std::min(costs.last_download_usd, limit_usd / 2);
  left -= std::min(costs.save_usd, left / 2);
  return left - costs.usd_h * costs.reserve_s / 3600;
}

// The inverse: a limit must be above this for a run to train whose machines need `start_s`.
inline double least_to_train_usd(double spent_usd, const StopCosts& costs, double start_s) {
  double out = spent_usd + costs.usd_h * (costs.reserve_s + start_s) / 3600;
  out += std::min(costs.save_usd, out);
  return out + std::min(costs.last_download_usd, out);
}

}  // namespace yeto::fleet
