// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/memory.h"

#include <algorithm>
#include <cmath>

#include "yeto/fleet/plan/quantized_base.h"
#include "yeto/fleet/plan/vision.h"

namespace yeto::fleet {
namespace {

constexpr double kContextBytes = 0.9 * kGb;
constexpr double kNetworkBytes = 0.4 * kGb;
constexpr double kValueAndGradient = 8;    // of a trained value, in f32
constexpr double kLogitBytes = 12;         // logits, their exponentials and gradients
constexpr double kBlockScores = 1 << 26;   // The most scores in a block of queries.
constexpr double kScoreBytes = 20;         // A score, its softmax, and their gradients.
constexpr double kEncoderFactor = 1.05;    // A text encoder's weights with its activations.
constexpr double kCoarseNf4 = 0.3;         // share of the bf16 weights, embeddings included
constexpr double kCoarseTrained = 0.005;   // share of the parameters in an adapter of rank 16
constexpr double kCoarseTokenBytes = 6e6;  // activations of a token with 8 billion parameters
constexpr double kCoarseCheckpointedBytes = 0.6e6;
constexpr double kCoarseExpertTrained = 0.0007;  // share of the experts' parameters, per rank
constexpr double kUnpackedValues = 1 << 27;      // of the experts that leave NF4 together
constexpr double kShardedShare = 0.95;           // Of the usable memory; see fits_with_reserve().
constexpr double kGroupValues = 1 << 27;         // As in python/yeto/decoder/linear_attention.py.
constexpr double kResidentInputs = 2;    // Of offloaded layers: one in use, and one being copied.
constexpr double kResidentBlocks = 2;    // The same for streamed blocks.
constexpr double kStreamingShare = 0.9;  // Of the usable memory. Sampling needs a VAE beside it.
constexpr double kCodeBytes = 0.5;       // Of a 4-bit value. Its scale stays on the GPU.

// The bytes that the weights in 4 bits save.
double quantization_savings(const ModelShape& m, const TrainShape& t) {
  const QuantizedShares shares = quantized_in_memory(m, t);
  return (t.value_bytes - shares.value_bytes) * quantized_parameters(m, shares);
}

double expert_adapter_values(const ModelShape& m, const TrainShape& t) {
  if (!m.is_known()) {
    return t.expert_r * (t.doubles_gate_up ? 1.5 : 1) * kCoarseExpertTrained *
           (m.parameters - m.active);
  }
  const double gate_up = (t.doubles_gate_up ? 2 : 1) * (m.hidden + 2 * m.expert_ff);
  const double router = t.adapts_routers ? t.lora_r * (m.hidden + m.experts) : 0;
  return (m.layers - m.dense_layers) *
         (t.expert_r * m.experts * (gate_up + m.expert_ff + m.hidden) + router);
}

// What the average layer keeps of a token in attention or in its place, with the heads' norms.
double mixer_bytes(const ModelShape& m, const TrainShape& t, double norm) {
  const double heads = (m.heads + m.kv_heads) * m.head_dim;
  const double gate = m.delta_rule ? 2 * m.heads * m.head_dim : 0;
  // In a split pass the output exists twice: by head for the kernel, and by token for its
  // projection.
  const HeadExcess excess = head_excess(m, t);
  const double repeated = 2 * (excess.queries - 1) * m.heads + 2 * (excess.keys - 1) * m.kv_heads;
  const double split = t.context_parallel > 1 ? (m.heads + repeated) * m.head_dim : 0;
  const double attention = t.value_bytes * ((m.joined_values ? 3 : 2) * heads + gate + split) +
                           (m.head_norms ? norm * heads : 0) + 4 * m.heads;
  // The inputs of the convolution and the delta rule, and without Liger three float32
  // steps of its gated norm. LFM2's plain convolution has neither keys nor that norm.
  const double gated_norm = m.linear_keys == 0 ? 0 : t.liger ? 2 * t.value_bytes : 12;
  const double linear =
      t.value_bytes * (2 * m.linear_keys + (t.full ? 7.5 : 6.5) * m.linear_values) +
      gated_norm * m.linear_values;
  return std::lerp(attention, linear, m.linear_layers / m.layers);
}

// What a layer keeps of a token for its router and experts, besides their activation function.
double routed_bytes(const ModelShape& m, const TrainShape& t) {
  const bool has_adapters = !t.full && t.expert_r > 0;
  const double inner = t.value_bytes * m.active_ff();
  if (t.expert_kernels) {
    const double rows = m.clamped_gate ? 1 + m.experts_used : 1;
    return 4 * m.experts + (has_adapters ? 2 : 1) * inner + t.value_bytes * rows * m.hidden;
  }
  // Each of the two adapters of an expert keeps a masked product with all experts' A, and the mask.
  const double ranks = t.doubles_gate_up ? 3 : 2;
  const double masked = ranks * (t.value_bytes + 1) * m.experts_used * m.experts * t.expert_r;
  return 4 * m.experts + 4 * m.experts_used * m.hidden + (has_adapters ? inner + masked : 0);
}

// Bytes that one layer keeps of a token for the backward pass.
double layer_bytes(const ModelShape& m, const TrainShape& t) {
  const bool mlp = t.full || (!t.attention_only && m.experts == 0);
  const double width = m.active_ff();
  // A norm of several kernels keeps its input in f32, and what it gives if it is trained itself.
  const bool liger = t.liger && m.has_liger;
  const double norm = m.fused_norms || liger ? t.value_bytes : 4 + (t.full ? t.value_bytes : 0);
  const double normed = m.norms * m.hidden + m.query_rank + m.kv_rank;
  // The inputs of layers that are trained or have an adapter are kept, those of frozen ones not.
  const double inputs = (1 + (mlp ? 1 : 0)) * m.hidden;
  // Liger keeps only the two inputs of a gate, and with SiLU an adapter recomputes its output.
  const bool recomputed = liger && !t.full && m.recomputes_gate;
  const double gated = liger && m.experts == 0 ? 2 : 3;
  const double feed_forward =
      ((m.gated ? gated : 1) + m.activation_steps + (mlp && !recomputed ? 1 : 0)) * width;
  // Each of about seven adapters keeps its product with A.
  double copies = t.full ? 0 : 7 * t.value_bytes * t.lora_r;
  for (const model::Linear& linear : m.linears) {
    const bool keeps_input = t.f32_adapter && !t.full && linear.has_adapter(t.attention_only);
    copies += keeps_input ? 4 * linear.share * linear.in : 0;
  }
  return copies + norm * normed + t.value_bytes * (inputs + feed_forward) +
         mixer_bytes(m, t, norm) + (m.experts > 0 ? routed_bytes(m, t) : 0);
}

// The gradients of a token that exist at once in the backward pass of an MLP.
double mlp_gradient_bytes(const ModelShape& m, const TrainShape& t) {
  return t.value_bytes * (2 * m.active_ff() + (1 + m.experts_used) * m.hidden);
}

// The same for attention, with its kernel's sums in f32, or for what a block has in its place.
double mixer_gradient_bytes(const ModelShape& m, const TrainShape& t, double tokens) {
  const double attention = (3 * t.value_bytes + 4) * m.heads * m.head_dim;
  const double together =
      m.delta_rule ? std::min(m.linear_values, kGroupValues / tokens) : m.linear_values;
  const double recurrent = t.value_bytes * (2 * m.linear_keys + 3 * (m.linear_values + together));
  const double norm = m.fused_norms || (t.liger && m.has_liger) ? 0 : 10 * m.hidden;
  const double adapter = t.f32_adapter && !t.full ? 8 * m.hidden : 0;
  return std::max(attention, recurrent) + norm + adapter;
}

// Of a value between two layers. Autocast leaves those of a model with f32 weights in f32.
double input_bytes(const TrainShape& t) { return t.full && !t.sharded ? 4 : t.value_bytes; }

// What a pass takes for one layer.
struct LayerMemory {
  double kept = 0;       // For each token, until the backward pass.
  double gradients = 0;  // For each token, during it.
};

LayerMemory layer_memory(const ModelShape& m, const TrainShape& t, bool tiled, double tokens) {
  const LayerMemory whole = {t.activation_factor * layer_bytes(m, t), mlp_gradient_bytes(m, t)};
  if (!tiled || tokens <= tile_tokens(m)) {
    return whole;
  }
  ModelShape mixer = m;
  mixer.ff = mixer.expert_ff = mixer.experts = mixer.experts_used = 0;
  std::erase_if(mixer.linears, [](const model::Linear& linear) { return !linear.attention; });
  const double kept = t.activation_factor * layer_bytes(mixer, t);
  const double stream = (2 * t.value_bytes + 4 * (input_bytes(t) - t.value_bytes)) * m.hidden;
  const double tile = tile_tokens(m) * (whole.kept - kept + whole.gradients);
  const double mlp = t.value_bytes * m.hidden + tile / tokens;
  // The loss holds the gradient of an unsharded head twice: a chunk's, and the sum.
  const double head = t.full && !t.sharded ? 8 * m.vocabulary * m.hidden / tokens : 0;
  return {kept, stream + std::max({mlp, head, mixer_gradient_bytes(m, t, tokens)})};
}

double weight_bytes(const ModelShape& m, const TrainShape& t) {
  const double parts = t.sharded ? t.cards : 1;
  if (t.full) {
    const double trained = trained_values(m, t);
    return ((kValueAndGradient + t.moment_bytes) * trained + 4 * (m.parameters - trained)) / parts;
  }
  const double experts = std::min(kUnpackedValues, m.expert_parameters() / m.layers);
  const double unpacked = std::max(m.hidden * std::max(m.ff, m.expert_ff), experts);
  // MXFP4 has no kernel, and is unpacked through a 32-bit index for each two values.
  const double each = t.value_bytes + (base_format_key(m, t) == "mxfp4" ? 2 : 0);
  const double frozen = frozen_bytes(m, t) - offloaded_weights(m, t).saved_bytes;
  return frozen / parts + (quantized_in_memory(m, t).any() ? each * unpacked : 0);
}

// What exists beside the weights while they are used: gathered blocks, or a copy to compute with.
// `pass` is the memory of the activations, which do not exist yet or any more when FSDP gathers
// embedding and head, or reduces their gradients in float32.
double working_copy_bytes(const ModelShape& m, const TrainShape& t, double pass) {
  if (!t.sharded) {
    return t.full && t.value_bytes < 4 ? t.value_bytes * m.parameters : 0;
  }
  const double head = m.vocabulary * m.hidden;
  // The ranks have different numbers of images, so the tower is gathered for the whole pass.
  const double ends = m.embedding_parameters() + (t.image_tokens > 0 ? m.tower : 0);
  // A quantized block counts as the values that take as much memory.
  const QuantizedShares shares = quantized_in_memory(m, t);
  const double coded =
      shares.linear * m.linear_parameters() / m.layers + shares.experts * m.experts * m.expert_size;
  const double block = m.block_parameters() - coded * (1 - shares.value_bytes / t.value_bytes);
  const double gradients = t.full ? t.value_bytes * head + 6 * block : 0;
  const double during = t.value_bytes * (ends + 3 * block) + gradients;
  const double around =
      t.full ? (t.value_bytes + 4) * (ends + block) : t.value_bytes * (2 * ends + 3 * block);
  return std::max(during, around - pass);
}

// Recomputed layers keep only their input. They come first, so the others are freed by the time one
// is computed again, except in a diffusion model, where the two kinds alternate.
double activation_bytes(const ModelShape& m, const TrainShape& t, double layer) {
  const double recomputed = recomputed_layers(m, t);
  const double kept = m.layers - recomputed + (m.is_diffusion() && t.checkpointing ? 1 : 0);
  const double inputs =
      std::max(recomputed - offloaded_layers(m, t), std::min(recomputed, kResidentInputs));
  // Wider inputs count only for rows so long that they outweigh the other terms.
  const double each =
      t.savings.tiled || offloaded_layers(m, t) > 0 ? input_bytes(t) : t.value_bytes;
  return t.tokens() * (each * m.hidden * inputs + std::max(1.0, kept) * layer);
}

double logit_bytes(const ModelShape& m, const TrainShape& t, double tokens) {
  const double chunk = t.loss_chunk_bytes > 0 ? t.loss_chunk_bytes : HUGE_VAL;
  if (t.fused_loss && t.liger && m.has_liger) {
    return std::min(t.value_bytes * tokens * m.vocabulary, chunk);
  }
  return kLogitBytes * std::min(tokens * m.vocabulary, chunk / 4);
}

// With its gradients and moments, and a copy of values and gradients to compute with.
double adapter_bytes(const ModelShape& m, const TrainShape& t) {
  const double values = trained_values(m, t);
  return (kValueAndGradient + t.moment_bytes) * values +
         2 * t.value_bytes * (values - expert_adapter_values(m, t));
}

// The weights, 2 GB, and activations like those of Llama 3 from 8 to 70 billion parameters. Of a
// GPU 92 % may be used: as much as 95 % of it for what is larger by as much.
MemoryEstimate coarse_estimate(const ModelShape& m, const TrainShape& t) {
  double factor = t.full ? 8 : 1;
  if (const QuantizedShares shares = quantized_in_memory(m, t); shares.any() && !t.full) {
    if (shares.linear > 0 && (shares.experts > 0 || !m.has_experts())) {
      factor = kCoarseNf4;
    } else if (shares.experts > 0) {
      factor = std::lerp(kCoarseNf4, 1.0, m.active / m.parameters);
    }
  }
  const double size = std::pow(m.active / 8e9, 2.0 / 3);
  const double token = size * (t.checkpointing ? kCoarseCheckpointedBytes : kCoarseTokenBytes);
  MemoryEstimate out;
  out.margin = 0.95 / 0.92;
  out.terms = {{"weights", 2 * m.parameters * factor / (t.sharded ? t.cards : 1)},
               {"rows", token * t.tokens()}};
  if (const double values = expert_adapter_values(m, t); values > 0 && !t.full) {
    out.terms.push_back({"adapter", (kValueAndGradient + t.moment_bytes) * values});
  }
  out.runtime_bytes = out.margin * 2 * kGb;
  return out;
}

// Text encoders run before training and may need more than it. If they do not fit, the CPU runs
// them.
MemoryEstimate with_text_encoders(MemoryEstimate training, double weights, double usable_bytes) {
  double more = kEncoderFactor * weights;
  for (const MemoryTerm& term : training.terms) {
    more -= term.bytes;
  }
  if (more > 0) {
    training.terms.push_back({"text encoders", more});
    if (training.total_bytes() > usable_bytes) {
      training.terms.pop_back();
    }
  }
  return training;
}

TrainShape without_chosen_savings(TrainShape train) {
  Savings& savings = train.savings;
  savings.tiled = savings.tiled && !savings.may_tile;
  savings.offloaded_layers = savings.may_offload ? 0 : savings.offloaded_layers;
  return train;
}

}  // namespace

Savings Savings::of(std::string_view tiled_mlp, std::string_view activation_offload,
                    std::string_view weight_offload) {
  return {.may_tile = tiled_mlp == "auto",
          .may_offload = activation_offload == "auto",
          .tiled = tiled_mlp == "on",
          .offloaded_layers = activation_offload == "on" ? HUGE_VAL : 0,
          .may_stream = weight_offload == "auto",
          .parks = weight_offload == "on",
          .streamed_layers = weight_offload == "on" ? HUGE_VAL : 0};
}

double MemoryEstimate::total_bytes() const {
  double sum = 0;
  for (const MemoryTerm& term : terms) {
    sum += term.bytes;
  }
  return margin * kappa * sum + runtime_bytes;
}

double recomputed_share(const ModelShape& model, const TrainShape& train) {
  return train.checkpointing ? 1 - train.kept_layers / std::max(1.0, model.layers) : 0;
}

double recomputed_layers(const ModelShape& model, const TrainShape& train) {
  return train.checkpointing ? model.layers - train.kept_layers : 0;
}

double offloaded_layers(const ModelShape& model, const TrainShape& train) {
  return std::min(train.savings.offloaded_layers, recomputed_layers(model, train));
}

double offloaded_bytes(const ModelShape& model, const TrainShape& train) {
  return offloaded_layers(model, train) * train.tokens() * model.hidden * input_bytes(train);
}

OffloadedWeights offloaded_weights(const ModelShape& model, const TrainShape& train) {
  if (!model.is_diffusion() || (!train.savings.parks && train.savings.streamed_layers == 0)) {
    return {};
  }
  const double all = model.block_linear * (train.nf4 ? kCodeBytes : train.value_bytes);
  const double active = all / model.denoisers();
  const double layers = std::min(train.savings.streamed_layers, model.layers);
  const double block = active / model.layers;
  const bool has_idle = model.denoisers() > 1;
  return {.streamed_layers = layers,
          .streamed_bytes = layers * block,
          .switched_bytes = has_idle ? active - layers * block : 0,
          .saved_bytes = all - active + std::max(0.0, layers - kResidentBlocks) * block,
          .host_bytes = has_idle ? all : layers * block};
}

// A tile of `hidden` tokens takes about as much memory as the MLP's weights. An expert gets only
// some of a tile's tokens, and needs enough of them to be worth reading.
double tile_tokens(const ModelShape& model) {
  const double sparsity = model.experts / std::max(1.0, model.experts_used);
  return std::min(kLongestTile, model.hidden * std::max(1.0, std::floor(sparsity / 4)));
}

double trained_values(const ModelShape& model, const TrainShape& train) {
  if (train.full) {
    return model.parameters - model.tower + vision_trained_values(model, train);
  }
  if (model.is_diffusion()) {
    return model.adapter_width * train.lora_r;
  }
  if (!model.is_known()) {
    const double dense = train.expert_r > 0 ? model.active : model.parameters;
    return kCoarseTrained * dense * train.lora_r / 16 + expert_adapter_values(model, train);
  }
  double out = 0;
  for (const model::Linear& linear : model.linears) {
    out += linear.has_adapter(train.attention_only) ? linear.share * (linear.in + linear.out) : 0;
  }
  return out * train.lora_r * model.layers + expert_adapter_values(model, train) +
         vision_trained_values(model, train);
}

HeadExcess head_excess(const ModelShape& model, const TrainShape& train) {
  const double gpus = train.context_parallel;
  if (gpus == 1) {
    return {};
  }
  // As `own_heads` in python/yeto/backends/torch/_context_parallel.py.
  const double queries = std::ceil(model.heads / gpus);
  const double group = model.heads / model.kv_heads;
  const bool is_aligned = std::fmod(queries, group) == 0 || std::fmod(group, queries) == 0;
  const double keys = is_aligned ? std::ceil(queries / group) : queries;
  return {queries * gpus / model.heads, keys * gpus / model.kv_heads};
}

double frozen_bytes(const ModelShape& model, const TrainShape& train) {
  return train.value_bytes * model.parameters -
         (model.is_known() ? quantization_savings(model, train) : 0);
}

MemoryEstimate estimate_memory(const ModelShape& m, const TrainShape& t) {
  if (!m.is_known()) {
    return coarse_estimate(m, t);
  }
  const double tokens = t.tokens();
  const LayerMemory layer = layer_memory(m, t, t.savings.tiled, tokens);
  const double scores = m.scores ? std::min(kBlockScores, m.heads * t.seq_len * t.seq_len) : 0;
  const double activations = activation_bytes(m, t, layer.kept);
  const double gradients = tokens * layer.gradients;
  const double backward = gradients + kScoreBytes * scores;
  const double logits = logit_bytes(m, t, tokens);
  const double images = vision_bytes(m, t);
  // An evaluation holds one layer at a time, but may have more tokens than a training pass.
  const bool tiles_evaluation =
      t.savings.tiled || (t.savings.may_tile && t.evaluation_tokens > kLongestTile);
  const LayerMemory scored = layer_memory(m, t, tiles_evaluation, t.evaluation_tokens);
  const double scoring = t.evaluation_tokens * (scored.kept + scored.gradients) +
                         logit_bytes(m, t, t.evaluation_tokens);
  const double evaluation = std::max(0.0, scoring - (activations + gradients + logits));
  MemoryEstimate out;
  out.terms = {
      {"weights", weight_bytes(m, t)},
      {"working copy",
       working_copy_bytes(m, t, activations + backward + logits + images + evaluation)},
      {"adapter", t.full ? 0 : adapter_bytes(m, t)},
      {"activations", activations},
      {"backward pass", backward},
      {"logits", logits},
  };
  if (images > 0) {
    out.terms.push_back({"images", images});
  }
  if (evaluation > 0) {
    out.terms.push_back({"evaluation", evaluation});
  }
  out.kappa = t.kappa[t.checkpointing ? 1 : 0];
  out.runtime_bytes = t.has_runtime ? kContextBytes + (t.cards > 1 ? kNetworkBytes : 0) : 0;
  return out;
}

bool fits_with_reserve(const ModelShape& model, const TrainShape& train, double usable_bytes) {
  MemoryEstimate memory = estimate_memory(model, train);
  if (!train.sharded && train.context_parallel == 1) {
    return memory.total_bytes() <= usable_bytes;
  }
  memory.kappa = std::max(1.0, memory.kappa);  // It was measured without FSDP.
  const double bytes = memory.total_bytes();
  if (bytes <= kShardedShare * usable_bytes || bytes > usable_bytes) {
    return bytes <= usable_bytes;
  }
  // Where gathering the embedding and the head sets the peak, a smaller pass would save nothing.
  TrainShape empty = train;
  empty.pass_tokens = 1;
  memory.terms = estimate_memory(model, empty).terms;
  return bytes <= memory.total_bytes() + 1;
}

Savings with_fewest_streamed(const ModelShape& model, TrainShape train, double usable_bytes,
                             bool may_recompute) {
  train.checkpointing |= may_recompute;
  Savings& savings = train.savings;
  const auto bytes = [&] { return estimate_memory(model, train).total_bytes(); };
  if (!savings.may_stream || !model.is_diffusion() || bytes() <= usable_bytes) {
    return savings;
  }
  savings.parks = true;
  while (savings.streamed_layers < model.layers && bytes() > kStreamingShare * usable_bytes) {
    ++savings.streamed_layers;
  }
  return savings;
}

TrainShape with_fewest_savings(const ModelShape& model, TrainShape train, double usable_bytes) {
  train = without_chosen_savings(train);
  if (!model.is_known() || recomputed_share(model, train) < 1 ||
      estimate_memory(model, train).total_bytes() <= usable_bytes) {
    return train;
  }
  Savings& savings = train.savings;
  savings.tiled = savings.tiled || savings.may_tile;
  while (savings.may_offload && savings.offloaded_layers < model.layers - kResidentInputs &&
         !fits_with_reserve(model, train, usable_bytes)) {
    ++savings.offloaded_layers;
  }
  return train;
}

TrainShape with_fewest_recomputed(const ModelShape& model, TrainShape train, double usable_bytes) {
  train = without_chosen_savings(train);
  train.kept_layers = 0;
  train.checkpointing = false;
  if (fits_with_reserve(model, train, usable_bytes)) {
    return train;
  }
  train.checkpointing = true;
  double too_many = model.layers;
  while (too_many - train.kept_layers > 1) {
    TrainShape more = train;
    more.kept_layers = std::floor((train.kept_layers + too_many) / 2);
    if (fits_with_reserve(model, more, usable_bytes)) {
      train = more;
    } else {
      too_many = more.kept_layers;
    }
  }
  return with_fewest_savings(model, train, usable_bytes);
}

Fitted fit(const ModelShape& model, const TrainShape& asked, const Freedom& freedom,
           double usable_bytes) {
  const auto with = [&](const TrainShape& train) {
    const MemoryEstimate memory = with_text_encoders(
        estimate_memory(model, train), train.value_bytes * model.text_parameters, usable_bytes);
    return Fitted{train, memory, memory.total_bytes() <= usable_bytes,
                  recomputed_layers(model, train)};
  };
  TrainShape train = asked;
  train.micro_batch = freedom.rows > 0 ? 1 : asked.micro_batch;
  Fitted out = with(train);
  if (freedom.checkpointing && (!out.fits || asked.sharded)) {
    train.checkpointing = true;
    out = with(train);
  }
  if (!out.fits && freedom.shard && asked.cards >= 2) {
    train.sharded = true;
    out = with(train);
  }
  if (!out.fits) {
    return with(with_fewest_savings(model, train, usable_bytes));
  }
  for (int rows = freedom.rows; rows > 1 && !out.train.sharded; --rows) {
    train = out.train;
    train.micro_batch = rows;
    if (const Fitted more = with(train); more.fits) {
      return more;
    }
  }
  return out;
}

}  // namespace yeto::fleet
