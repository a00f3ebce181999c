// SPDX-License-Identifier: Apache-2.0
// How much memory training takes on each card, before anything runs. GB are 10⁹ bytes. Pure
// functions.
#pragma once

#include <algorithm>
#include <array>
#include <string_view>
#include <vector>

#include "yeto/model/model_shape.h"

namespace yeto::fleet {

using model::ModelShape;

inline constexpr double kGb = 1e9;
// Of the memory that a card says it has, so much may be used.
inline constexpr double kCardShare = 0.95;
// The most tokens in a tile of the MLP. A longer pass without gradients is tiled if it may be,
// since that takes no time.
inline constexpr double kLongestTile = 16384;

// What a pass does to save memory if recomputing all layers is not enough.
struct Savings {
  bool may_tile = false;        // The rule sets `tiled`.
  bool may_offload = false;     // The rule sets `offloaded_layers`.
  bool tiled = false;           // The MLP is computed in tiles of `tile_tokens()`.
  double offloaded_layers = 0;  // So many of the recomputed layers keep their input on the host.

  // Only for diffusion models, and alike in all passes of a run.
  bool may_stream = false;     // `with_fewest_streamed` sets the next two.
  bool parks = false;          // The blocks of an idle denoiser wait on the host.
  double streamed_layers = 0;  // So many blocks of the active one are on the GPU only as they run.

  // From the values of --tiled-mlp, --activation-offload and --weight-offload.
  static Savings of(std::string_view tiled_mlp, std::string_view activation_offload,
                    std::string_view weight_offload = "off");
  auto operator<=>(const Savings&) const = default;
};

struct TrainShape {
  bool full = false;  // every parameter is trained, else an adapter
  bool nf4 = false;   // the frozen base is kept in 4-bit codes
  double lora_r = 16;
  bool attention_only = false;  // the adapter leaves the feed-forward part alone
  bool f32_adapter = false;     // it keeps its inputs in f32, as it does with dropout
  double seq_len = 2048;
  double micro_batch = 1;
  bool checkpointing = false;
  bool sharded = false;                   // each card has a share of the model
  double cards = 1;                       // of the island
  double value_bytes = 2;                 // of what the model computes in
  double moment_bytes = 8;                // of the optimizer, for each trained value
  double loss_chunk_bytes = 0;            // f32 logits that exist at once; 0: all of them
  std::array<double, 2> kappa = {1, 1};   // measured / estimated, without and with checkpointing
  bool liger = false;                     // It is used where the model has it.
  double expert_r = 0;                    // The LoRA rank of each routed expert; 0 is none.
  bool doubles_gate_up = false;           // Their fused gate and up projection has twice that rank.
  bool adapts_routers = false;            // With `lora_r`.
  bool nf4_experts = true;                // `nf4` includes the routed experts.
  int scoring_passes = 0, sequences = 1;  // As in config::JobKind.

  double image_tokens = 0;   // Of the largest image; 0 if the data has none.
  double image_share = 0.5;  // Of all tokens. This is a guess until the data is counted.
  bool trains_projector = false;
  bool trains_tower = false;

  double kept_layers = 0;        // The last ones, which `checkpointing` does not recompute.
  double pass_tokens = 0;        // 0: those of `micro_batch` full sequences.
  double evaluation_tokens = 0;  // Of the largest pass without gradients.
  double example_tokens = 0;     // The mean; 0 until the data is counted.
  double longest_row = 0;        // In tokens; the same.
  double target_share = 0.75;    // Of the tokens have a loss. A guess until the data is counted.
  double activation_factor = 1;  // Measured / estimated, of what a layer keeps.
  bool fused_loss = false;       // With `liger`, the loss works in place on bf16 logits.
  bool expert_kernels = false;   // The GPU runs Yeto's Triton kernels for experts.
  double attended_tokens = 0;    // As in data::LengthReport; 0 until the data is counted.

  // The GPUs that split the rows of a pass. `tokens()` are those of one of them.
  double context_parallel = 1;
  Savings savings = {};     // Only the PyTorch learner has them.
  bool has_runtime = true;  // A GPU's context and network buffers take memory.

  auto operator<=>(const TrainShape&) const = default;
  double tokens() const {
    return pass_tokens > 0 ? pass_tokens : micro_batch * sequences * seq_len;
  }
  // The mean number of tokens that attend to each other.
  double row_tokens() const {
    if (attended_tokens > 0) {
      return std::min(attended_tokens, seq_len);
    }
    return example_tokens > 0 ? example_tokens / sequences : seq_len;
  }
  double longest_example() const {
    return sequences * (longest_row > 0 ? std::min(longest_row, seq_len) : seq_len);
  }
};

// Of the layers, from 0 to 1.
double recomputed_share(const ModelShape& model, const TrainShape& train);
double recomputed_layers(const ModelShape& model, const TrainShape& train);

double offloaded_layers(const ModelShape& model, const TrainShape& train);

// The host memory that one GPU's offloaded layer inputs take.
double offloaded_bytes(const ModelShape& model, const TrainShape& train);

// Frozen weights that are not always on the GPU.
struct OffloadedWeights {
  double streamed_layers = 0;
  double streamed_bytes = 0;  // Are copied for each forward and each backward pass.
  double switched_bytes = 0;  // Are copied when the other denoiser becomes active.
  double saved_bytes = 0;     // Of the GPU's memory.
  double host_bytes = 0;
};
OffloadedWeights offloaded_weights(const ModelShape& model, const TrainShape& train);

// The most tokens for which a tiled MLP is computed at once.
double tile_tokens(const ModelShape& model);

struct MemoryTerm {
  std::string_view name;
  double bytes = 0;
};

struct MemoryEstimate {
  std::vector<MemoryTerm> terms;
  double runtime_bytes = 0;  // the device's context and buffers of the network
  double margin = 1.06;      // on the terms, for what lies between them
  double kappa = 1;          // on them too, for what was measured
  double total_bytes() const;
};

// Values that are trained.
double trained_values(const ModelShape& model, const TrainShape& train);

// The query heads, and the key and value heads, of a GPU that computes a part of a pass, as a
// multiple of an even share. Heads are repeated if their number is no multiple of the GPUs'.
struct HeadExcess {
  double queries = 1;
  double keys = 1;
};
HeadExcess head_excess(const ModelShape& model, const TrainShape& train);

// Bytes of the whole model if it is frozen.
double frozen_bytes(const ModelShape& model, const TrainShape& train);

// Of one card. A model of which only the number of parameters is known gets a coarse rule.
MemoryEstimate estimate_memory(const ModelShape& model, const TrainShape& train);

// Whether memory may be used like this for the sake of speed. GPUs that share a model or a pass
// cannot retry a step that runs out of memory, so they leave more unused.
bool fits_with_reserve(const ModelShape& model, const TrainShape& train, double usable_bytes);

// Places the frozen weights for a run whose largest pass is `train`. If that does not fit, even
// with all layers recomputed where it `may_recompute`, the idle denoiser is parked. If that is not
// enough, as few blocks are streamed as leave a reserve for sampling, or else all. This comes
// before offloading layer inputs, because streaming the blocks of a parked denoiser takes no more
// host memory.
Savings with_fewest_streamed(const ModelShape& model, TrainShape train, double usable_bytes,
                             bool may_recompute);

// If `train` recomputes all layers and does not fit, it gets a tiled MLP and then as few offloaded
// layers as fit with that reserve, or else all, as far as `savings` allow.
TrainShape with_fewest_savings(const ModelShape& model, TrainShape train, double usable_bytes);

// `train` with as few recomputed layers as fit with that reserve, or else with all and with the
// fewest savings.
TrainShape with_fewest_recomputed(const ModelShape& model, TrainShape train, double usable_bytes);

// What may be chosen so that training fits.
struct Freedom {
  bool shard = false;
  bool checkpointing = false;
  int rows = 0;  // of a step, of which as many as fit go together; 0: micro_batch stays
};

struct Fitted {
  TrainShape train;
  MemoryEstimate memory;
  bool fits = false;
  double recomputed_layers = 0;  // Also 0 if the number of layers is unknown.
};

// The first that fits into `usable_bytes` of a card of: everything on each card; blocks computed
// again in the backward pass; the model sharded too; savings too. Then the micro-batch, unless it
// is sharded or has savings. Without `fits` the result is what needs least. For a known shape on
// GPUs, passes.h refines it.
Fitted fit(const ModelShape& model, const TrainShape& asked, const Freedom& freedom,
           double usable_bytes);

}  // namespace yeto::fleet
