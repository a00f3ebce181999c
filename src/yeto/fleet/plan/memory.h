// SPDX-License-Identifier: Apache-2.0
// How much memory training takes on each card, before anything runs. GB are 10⁹ bytes. Pure
// functions.
#pragma once

#include <array>
#include <string_view>
#include <vector>

#include "yeto/fleet/plan/model_shape.h"

namespace yeto::fleet {

inline constexpr double kGb = 1e9;
// Of the memory that a card says it has, so much may be used.
inline constexpr double kCardShare = 0.95;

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
  bool nf4_experts = true;                // `nf4` includes the routed experts.
  int scoring_passes = 0, sequences = 1;  // As in config::JobKind.

  double image_tokens = 0;   // Of the largest image; 0 if the data has none.
  double image_share = 0.5;  // Of all tokens. This is a guess until the data is counted.
  bool trains_projector = false;
  bool trains_tower = false;
};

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

// Bytes of the whole model if it is frozen.
double frozen_bytes(const ModelShape& model, const TrainShape& train);

// Of one card. A model of which only the number of parameters is known gets a coarse rule.
MemoryEstimate estimate_memory(const ModelShape& model, const TrainShape& train);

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
};

// The first that fits into `usable_bytes` of a card of: everything on each card; blocks computed
// again in the backward pass; the model sharded too. Then the micro-batch, unless it is sharded:
// FSDP cannot retry a step, so the learner takes what needs least. That is also the result without
// `fits`.
Fitted fit(const ModelShape& model, const TrainShape& asked, const Freedom& freedom,
           double usable_bytes);

}  // namespace yeto::fleet
