// SPDX-License-Identifier: Apache-2.0
// The training backend and the parallel layout of one island. Pure functions.
#pragma once

#include <string>

#include "yeto/fleet/catalogue/device.h"
#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

// An option of a slot, and the flag that it overrides.
struct LayoutOption {
  const char* option;
  FlagName flag;
};
inline constexpr LayoutOption kLayoutOptions[] = {
    {"tp", "tensor-parallel"}, {"pp", "pipeline-parallel"}, {"ep", "expert-parallel"}};

// The device of a slot's GPU type. A type that is not known counts as CUDA.
const DeviceKind& slot_device(const Slot& slot);

// The slot's backend= option, else the only backend of its device, else --island-backend.
std::string backend_of(const FlagValues& flags, const Slot& slot);

// As config::expert_rank, for all islands of --gpu: they must train the same tensors.
int fleet_expert_rank(const FlagValues& flags);

// Whether the island may split the model. In RL, a layout also makes Miles or verl use Megatron.
bool takes_layout(const FlagValues& flags, const Slot& slot);

// The trainer's threads on a node of a CPU island, where --rl-rollout-gpus counts the engine's
// cores.
std::int64_t threads_of(const FlagValues& flags, const Slot& slot);
// The trainer's processes on each node.
int trainer_ranks(const FlagValues& flags, const Slot& slot, const DeviceKind& device);

// Replaces --island-backend and the layout flags by the values that hold for this island.
void apply_backend(FlagValues& flags, const Slot& slot);

}  // namespace yeto::fleet
