// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/step_time.h"

#include <algorithm>
#include <cmath>

#include "yeto/base/words.h"
#include "yeto/fleet/plan/quantized_base.h"
#include "yeto/fleet/plan/savings_time.h"
#include "yeto/fleet/plan/vision.h"

namespace yeto::fleet {
namespace {

// A recomputed layer stops before its last product.
constexpr double kRecomputedProducts = 0.75;
// Reading a value's NF4 code, and writing the value.
constexpr double kUnpackedBytes = 2.5;
// The same, and writing and reading an index, and scaling the value in place.
constexpr double kUnpackedMxfp4Bytes = 10.5;
// About half of the kernels are so small that they take the minimum of 2 µs.
constexpr double kSmallKernelS = 1e-6;
// cuDNN gets rows from this length on, and takes heads up to this width. See cudnn_attention.py.
constexpr double kLongAttentionTokens = 4096;
constexpr double kLongAttentionWidth = 128;

// Some cost of the average layer.
struct LayerCost {
  double forward = 0;
  double backward = 0;

  void add(double count, const LayerCost& each) {
    forward += count * each.forward;
    backward += count * each.backward;
  }
};

// Of all layers in a pass, with those that are recomputed and the passes without gradients.
double in_pass(const ModelShape& m, const TrainShape& t, const LayerCost& cost,
               double recomputed_part = 1) {
  const double forwards = 1 + t.scoring_passes + recomputed_part * recomputed_share(m, t);
  return m.layers * (forwards * cost.forward + cost.backward);
}

bool has_adapter(const model::Linear& linear, const TrainShape& t) {
  return !t.full && linear.has_adapter(t.attention_only);
}

double operator_calls(const ModelShape& m, const TrainShape& t) {
  const bool fused = t.liger && m.has_liger;
  const double recurrent = m.linear_layers / m.layers;
  const double norms = m.norms + (m.head_norms ? 2 * (1 - recurrent) : 0);
  const QuantizedShares quantized = quantized_in_memory(m, t);
  LayerCost calls = {2, 2};  // The residual connections.
  for (const model::Linear& linear : m.linears) {
    calls.add(linear.share, has_adapter(linear, t) ? LayerCost{2.6, 4.1} : LayerCost{1, 2});
    calls.add(quantized.linear * linear.share, {3, 3});
  }
  calls.add(norms, fused || m.fused_norms || m.is_diffusion() ? LayerCost{1, 2} : LayerCost{8, 13});
  calls.add(1, fused ? LayerCost{1, 2} : LayerCost{2, 3});                // The activation.
  calls.add(1 - recurrent, fused ? LayerCost{3, 3} : LayerCost{12, 20});  // RoPE and attention.
  calls.add(recurrent, {21, 33});
  if (m.experts > 0) {
    calls.add(1, {16, 22});  // With the router.
    calls.add(t.expert_kernels ? 0 : m.experts, {2, 2});
    calls.add(quantized.experts, {22, 22});
  }
  calls.add(t.sharded ? 1 : 0, {5, t.full ? 20.0 : 5.0});
  // A UNet has more blocks than `layers`, most of them over few tokens.
  const double blocks = m.is_diffusion() ? m.adapter_width / (24 * m.hidden) : m.layers;
  constexpr double kCallsAroundLayers = 80;
  return in_pass(m, t, calls) * std::max(1.0, blocks / m.layers) + kCallsAroundLayers;
}

// Values of one token that the kernels besides the large products read and write.
double moved_values(const ModelShape& m, const TrainShape& t) {
  const bool fused = t.liger && m.has_liger;
  const double recurrent = m.linear_layers / m.layers;
  const double heads = (1 - recurrent) * (m.heads + m.kv_heads) * m.head_dim;
  LayerCost values = {6 * m.hidden, 6 * m.hidden};  // The residual connections.
  for (const model::Linear& linear : m.linears) {
    values.add(has_adapter(linear, t) ? linear.share * (linear.in + linear.out) : 0, {1, 2});
  }
  values.add(m.norms * m.hidden + (m.head_norms ? heads : 0),
             fused || m.fused_norms ? LayerCost{2, 3} : LayerCost{18, 40});
  values.add(heads, fused ? LayerCost{2, 4} : LayerCost{10, 16});
  values.add(m.active_ff(), m.gated ? LayerCost{3, 8} : LayerCost{2, 3});
  values.add(recurrent * m.linear_values, {35, 70});
  values.add(m.experts_used * m.hidden, {2, 4});
  return in_pass(m, t, values);
}

// A product is bound by its arithmetic, or with few tokens by reading the weights.
double product_seconds(double multiplications, double weight_bytes, const GpuRates& rates) {
  return std::max(2 * multiplications / rates.flops, weight_bytes / rates.memory_bytes);
}

double layer_products_seconds(const ModelShape& m, const TrainShape& t, const GpuRates& rates) {
  const double dense = m.linear_parameters() / m.layers;
  const double multiplied = m.is_diffusion() ? m.multiplied_parameters() / m.layers : dense;
  const double experts = m.expert_parameters() / m.layers;
  const double used = experts * m.experts_used / std::max(1.0, m.experts);
  const QuantizedShares quantized = quantized_in_memory(m, t);
  const double coded = quantized.linear * dense + quantized.experts * experts;
  const double unpacking = base_format_key(m, t) == "mxfp4" ? kUnpackedMxfp4Bytes : kUnpackedBytes;
  const double once = product_seconds(t.tokens() * multiplied, t.value_bytes * dense, rates) +
                      product_seconds(t.tokens() * used, t.value_bytes * experts, rates) +
                      unpacking * coded / rates.memory_bytes;
  return in_pass(m, t, {once, (t.full ? 2 : 1) * once}, kRecomputedProducts);
}

double attention_seconds(const ModelShape& m, const TrainShape& t, const GpuRates& rates) {
  const double keys = m.is_diffusion() ? t.row_tokens() : t.row_tokens() / 2;
  const double heads = head_excess(m, t).queries * m.heads;
  const double width = (1 - m.linear_layers / m.layers) * heads * m.head_dim;
  const bool is_long = !m.is_diffusion() && !m.scores && t.value_bytes == 2 &&
                       m.head_dim <= kLongAttentionWidth && t.row_tokens() >= kLongAttentionTokens;
  return t.tokens() * keys * width * in_pass(m, t, {4, 10}) /
         (is_long ? rates.long_attention_flops : rates.attention_flops);
}

// The head and the loss. Log-probs compute the logits again in the backward pass.
double loss_seconds(const ModelShape& m, const TrainShape& t, const GpuRates& rates) {
  const double logits = t.target_share * t.tokens() * m.vocabulary;
  const double scoring = t.scoring_passes > 0 ? t.scoring_passes + 1 : 0;
  const double once =
      product_seconds(logits * m.hidden, t.value_bytes * m.vocabulary * m.hidden, rates);
  const double logit_bytes = t.fused_loss && t.liger && m.has_liger ? 6 : 44 + 26 * scoring;
  return ((t.full ? 3 : 2) + scoring) * once + logit_bytes * logits / rates.memory_bytes;
}

// Casting and adding up the gradients, and FSDP's copies out of its gathered buffers.
double copied_bytes(const ModelShape& m, const TrainShape& t) {
  const double gradients = (t.full && t.sharded ? 6 + 24 / t.cards : 20) * trained_values(m, t);
  return gradients + (t.sharded ? 2 * (2 + t.scoring_passes) * frozen_bytes(m, t) : 0);
}

// A ring all-gather or reduce-scatter.
double ring_seconds(double bytes, const TrainShape& t, const GpuRates& rates) {
  return bytes * (1 - 1 / t.cards) / rates.link_bytes;
}

}  // namespace

double gpu_link_bytes_s(const Card& card, const Priors& priors) {
  // The priors are those of Ampere: NVLink 3 and PCIe 4.
  const double generation = number_of(card.compute_capability).value_or(8);
  const double older = generation < 8 ? 0.5 : 1;
  if (card.link != "nvlink" && card.link != "hccs") {
    return older * priors.pcie_bytes_s;
  }
  return (generation >= 10 ? 3 : generation >= 9 ? 1.5 : older) * priors.nvlink_bytes_s;
}

GpuRates gpu_rates(const Card& card, const TrainShape& train, const Priors& priors) {
  const double float32_share = card.link == "nvlink" ? 1.0 / 16 : card.bf16 ? 1.0 / 4 : 1.0 / 8;
  const double peak =
      card.tflops.value_or(312) * 1e12 * (train.value_bytes == 4 ? float32_share : 1);
  // Blackwell for desktops, which is 12, has the kernels of Ampere.
  const double generation = std::floor(number_of(card.compute_capability).value_or(8));
  const bool is_recent = generation == 9 || generation == 10;
  const double attention = !is_recent        ? priors.attention_flops_used
                           : generation == 9 ? priors.attention_flops_used_hopper
                                             : priors.attention_flops_used_blackwell;
  return {.flops = peak * (is_recent ? priors.kernel_flops_used_hopper : priors.kernel_flops_used),
          .attention_flops = peak * attention,
          .long_attention_flops = peak * (is_recent ? priors.long_attention_flops_used : attention),
          .memory_bytes = priors.kernel_bandwidth_used * card.bandwidth_gb_s.value_or(1555) * kGb,
          .link_bytes = gpu_link_bytes_s(card, priors),
          .call_s = priors.operator_call_s};
}

double pass_seconds(const ModelShape& m, const TrainShape& t, const GpuRates& rates) {
  const double calls = operator_calls(m, t);
  const double bytes = t.value_bytes * t.tokens() * moved_values(m, t) + copied_bytes(m, t);
  const double kernels = layer_products_seconds(m, t, rates) + attention_seconds(m, t, rates) +
                         loss_seconds(m, t, rates) + bytes / rates.memory_bytes +
                         t.tokens() * vision_flops_per_token(m, t) / rates.flops +
                         calls * kSmallKernelS;
  const double computing =
      std::max(calls * rates.call_s, kernels + savings_seconds(m, t, rates, kernels));
  if (!t.sharded) {
    return computing;
  }
  // Nothing hides gathering the embedding and the head, or reducing their gradients.
  const double ends = m.embedding_parameters();
  const double reduced = t.full ? 4 : 0;
  const double exposed = ((1 + t.scoring_passes) * t.value_bytes + reduced) * ends;
  const double overlapped = (2 + t.scoring_passes) * (frozen_bytes(m, t) - t.value_bytes * ends) +
                            reduced * (m.parameters - ends);
  return ring_seconds(exposed, t, rates) + std::max(computing, ring_seconds(overlapped, t, rates));
}

double exchanged_bytes(const ModelShape& m, const TrainShape& t) {
  const HeadExcess excess = head_excess(m, t);
  const double attention = 2 * (excess.queries * m.heads + excess.keys * m.kv_heads) * m.head_dim;
  // The inputs and outputs of the convolution, and of the recurrence.
  const double recurrent = 4 * m.linear_keys + 6 * m.linear_values;
  const double values = std::lerp(attention, recurrent, m.linear_layers / m.layers);
  return t.value_bytes * t.tokens() * (1 - 1 / t.context_parallel) *
         in_pass(m, t, {values, values});
}

double update_seconds(const ModelShape& m, const TrainShape& t, const GpuRates& rates) {
  const double values = trained_values(m, t);
  const double updating = (34 + 2 * t.moment_bytes) * values / rates.memory_bytes;
  if (t.full && t.sharded) {
    return updating / t.cards;
  }
  return updating + 2 * ring_seconds(4 * values, t, rates);
}

}  // namespace yeto::fleet
