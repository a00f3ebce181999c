// SPDX-License-Identifier: Apache-2.0
// How long the PyTorch learner takes on one GPU, from the model's shape. A pass lasts as long as
// the slowest of three things that overlap: the host's operator calls, the GPU's kernels, and
// FSDP's collectives. docs/internals/planner.md lists the terms. Pure functions.
#pragma once

#include "yeto/fleet/plan/speed.h"

namespace yeto::fleet {

// What kernels and collectives reach, per second, and the time of one operator call.
struct GpuRates {
  double flops = 0;
  double attention_flops = 0;       // Of FlashAttention-2.
  double long_attention_flops = 0;  // Of the kernel that long rows get.
  double memory_bytes = 0;
  double link_bytes = 0;
  double call_s = 0;
};

// Bytes a second between the GPUs of one machine.
double gpu_link_bytes_s(const Card& card, const Priors& priors);

// Within one machine. A figure that the catalogue lacks is taken from the A100.
GpuRates gpu_rates(const Card& card, const TrainShape& train, const Priors& priors);

// Seconds for forward and backward of `train.tokens()`. The model's shape must be known.
double pass_seconds(const ModelShape& model, const TrainShape& train, const GpuRates& rates);

// Bytes that a GPU sends to the others that split its pass. Nothing hides their time, which
// `pass_seconds` leaves out.
double exchanged_bytes(const ModelShape& model, const TrainShape& train);

// Seconds that a step takes besides its passes: summing gradients, their norm, and the optimizer.
double update_seconds(const ModelShape& model, const TrainShape& train, const GpuRates& rates);

}  // namespace yeto::fleet
