// SPDX-License-Identifier: Apache-2.0
// What the PyTorch learner of an island does about long rows, by the rule of context_parallel.h.
// Pure functions.
#pragma once

#include <optional>

#include "yeto/fleet/plan/context_parallel.h"
#include "yeto/fleet/plan/islands.h"

namespace yeto::fleet {

// Those that the plan may count on.
Savings savings_on(const Job& job, const Card& card);

GpuRates island_rates(const Job& job, const Slot& slot, const TrainShape& train);

// Nothing if all rows stay whole and passes.h alone gives the time of a step.
std::optional<SplitPlan> split_rows(const Job& job, const Slot& slot, const TrainShape& train,
                                    const IslandStep& step, const PassLimits& limits);

// `fullest` is the pass that needs the most memory.
LongRows long_rows_of(const ModelShape& model, const TrainShape& fullest,
                      const std::optional<SplitPlan>& split);

// See PassTimes::slow_kernel_ratio.
double slow_kernel_ratio(const Job& job, const Slot& slot, const TrainShape& pass);

}  // namespace yeto::fleet
