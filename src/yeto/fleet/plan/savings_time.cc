// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/savings_time.h"

#include <algorithm>
#include <cmath>

namespace yeto::fleet {
namespace {

constexpr double kHostBytesS = 12e9;    // PCIe 4, which two GPUs of a machine often share.
constexpr double kForwardShare = 0.25;  // Of a pass that recomputes its layers.
constexpr double kSwitchShare = 0.5;    // At most so many passes need the other denoiser.

// Each tile reads the weights, or unpacks them, three times. The backward pass computes a tile
// again, which a recomputed layer does anyway except for the last of three products.
double tiling_seconds(const ModelShape& m, const TrainShape& t, const GpuRates& rates) {
  const double tiles = std::ceil(t.tokens() / tile_tokens(m));
  if (!t.savings.tiled || tiles < 2) {
    return 0;
  }
  const double weights = 3 * m.hidden * m.ff * m.layers + m.expert_parameters();
  const double moved = (tiles - 1) * (t.nf4 || t.full ? 6 : 3) * t.value_bytes * weights;
  const double products = (3 - 2 * recomputed_share(m, t)) * m.hidden * m.active_ff() * m.layers;
  return moved / rates.memory_bytes + 2 * t.tokens() * products / rates.flops;
}

// A block is copied while those before it run, in the forward and again in the backward pass.
double streaming_seconds(const OffloadedWeights& weights, double computing_s) {
  const double streamed_s = weights.streamed_bytes / kHostBytesS;
  const double switched_s = streamed_s + weights.switched_bytes / kHostBytesS;
  const double forward_s = kForwardShare * computing_s;
  return std::lerp(std::max(0.0, streamed_s - forward_s), std::max(0.0, switched_s - forward_s),
                   kSwitchShare) +
         std::max(0.0, streamed_s - (computing_s - forward_s));
}

}  // namespace

double savings_seconds(const ModelShape& m, const TrainShape& t, const GpuRates& rates,
                       double computing_s) {
  // The forward pass of the offloaded layers hides their copies, unless those are slower.
  const double hidden_s = kForwardShare * computing_s * offloaded_layers(m, t) / m.layers;
  return tiling_seconds(m, t, rates) + streaming_seconds(offloaded_weights(m, t), computing_s) +
         std::max(0.0, offloaded_bytes(m, t) / kHostBytesS - hidden_s);
}

}  // namespace yeto::fleet
