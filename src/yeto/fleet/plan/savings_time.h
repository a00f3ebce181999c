// SPDX-License-Identifier: Apache-2.0
// What a tiled MLP and offloaded inputs and weights add to the time of a pass. A pure function.
#pragma once

#include "yeto/fleet/plan/step_time.h"

namespace yeto::fleet {

// `computing_s` is what the pass takes without `train.savings`.
double savings_seconds(const ModelShape& model, const TrainShape& train, const GpuRates& rates,
                       double computing_s);

}  // namespace yeto::fleet
