// SPDX-License-Identifier: Apache-2.0
// The one description of a model: its sizes, from config.json and its tensors. Pure functions.
#pragma once

#include <map>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/quantization.h"
#include "yeto/base/result.h"

namespace yeto::model {

// A linear layer of the blocks.
struct Linear {
  double in = 0;
  double out = 0;
  bool attention = false;  // It belongs to attention, or to what a block has in its place.
  double share = 1;        // How many of them the average block has.
  bool adaptable = true;   // The presets of --lora-targets can give it an adapter.

  bool has_adapter(bool attention_only) const {
    return adaptable && (attention || !attention_only);
  }
};

// A vision transformer, and the projector that merges its patches into tokens.
struct TowerShape {
  double layers = 0;
  double hidden = 0;
  double ff = 0;
  double patches_per_token = 0;
  double tile_patches = 0;     // that attend to each other; 0: all of an image
  double image_tokens = 0;     // the most for one image, without --image-max-tokens
  double projector = 0;        // parameters
  double projector_width = 0;  // its trained values per unit of rank
  double token_pixels = 0;     // 0 if an image's tokens do not follow its area
  double uncapped_tokens = 0;  // as `image_tokens`, without Yeto's default limit
  double mlp_matrices = 2;
  bool dense_mask = false;  // Its attention gets a mask of patches × patches.

  // The tokens of the largest image under these flags. A limit that is not given is 0.
  double largest_image(double max_tokens, double max_pixels, bool has_conventions) const;
};

// How much of the blocks' linear layers, and of their routed experts, is quantized.
struct QuantizedShares {
  double linear = 0;
  double experts = 0;
  double value_bytes = 0;  // Of a quantized value, with its part of the scales.

  bool any() const { return linear + experts > 0; }
};

struct ModelShape {
  std::string type = {};    // The model_type at the top of config.json.
  std::string family = {};  // That of the text model; empty if only the parameters are known.
  double layers = 0;        // 0 if the blocks are unknown. Their sizes are then only guesses.
  double hidden = 0;
  double heads = 0;
  double kv_heads = 0;
  double head_dim = 0;
  double ff = 0;            // The mean width of the feed-forward part, without routed experts.
  double intermediate = 0;  // intermediate_size, whichever layers have that width.
  double vocabulary = 0;
  bool tied = false;                 // embedding and head are one matrix
  bool gated = true;                 // three matrices in the feed-forward part, else two
  double norms = 2;                  // over the hidden values, in each block
  bool fused_norms = false;          // one kernel a norm
  bool head_norms = false;           // more of them over queries and keys
  bool joined_values = false;        // values are a part of one tensor with queries and keys
  bool scores = false;               // Attention is computed in blocks of queries.
  double activation_steps = 0;       // further values that its activation function keeps
  bool recomputes_gate = false;      // With Liger, an adapter does not keep the gate's output.
  bool clamped_gate = false;         // See kClampedGate.
  bool single_part_blocks = false;   // See kSinglePartBlock.
  std::vector<Linear> linears = {};  // Without routers and routed experts.
  double experts = 0;
  double experts_used = 0;  // by one token
  double expert_ff = 0;
  double expert_size = 0;   // The parameters of one routed expert.
  double dense_layers = 0;  // The blocks without experts, if others have them.
  // The widths of the latent vectors that queries, or keys and values, are made from; else 0.
  double query_rank = 0;
  double kv_rank = 0;
  // Blocks with a gated delta rule, Mamba or a convolution in place of attention.
  double linear_layers = 0;
  double linear_keys = 0;  // widths, over all heads
  double linear_values = 0;
  bool delta_rule = false;
  double attention_interval = 0;  // Among delta rules, every n-th block is listed as attention.
  double kv_values = 0;     // In the KV cache, per token, also for layers with a sliding window.
  double state_values = 0;  // That all recurrent blocks together keep of a sequence.
  double layer_embeddings = 0;  // Parameters of Gemma 4's token embeddings for each block.
  double tower = 0;             // Parameters of vision and audio towers, with their projectors.
  TowerShape vision = {};
  bool has_liger = false;  // Liger has kernels for this family.
  double parameters = 0;   // all of them, a tied head once
  double active = 0;       // those that one token passes
  // These are 0 unless config.json itself states them.
  double positions = 0;
  double extended_positions = 0;  // With YaRN or dynamic RoPE scaling.
  // Only of a diffusion model, whose blocks differ from each other.
  double sample_tokens = 0;    // of an image or clip, with those of its caption
  double block_linear = 0;     // parameters of the linear layers in all blocks
  double adapter_width = 0;    // trained values per unit of rank
  double text_parameters = 0;  // of the text encoders; 0 if unknown
  double loading_bytes = 0;    // host memory of a process for weights that it casts or converts
  double cache_bytes = 0;      // of the latents and the text embedding of one image or clip
  double encoding_s = 0;       // that one GPU takes to compute them
  // Of a denoiser that is downloaded but not loaded. The other sizes leave it out.
  double unused_parameters = 0;
  // Only of a quantized checkpoint.
  std::string saved_by = {};  // The version of Transformers.
  WeightFormat format = WeightFormat::kPlain;
  QuantizedShares quantized = {};

  bool is_diffusion() const { return sample_tokens > 0; }
  double denoisers() const { return is_diffusion() && parameters > 1.5 * active ? 2 : 1; }
  bool is_known() const { return layers > 0; }
  bool has_experts() const { return experts > 0 || (!is_known() && active < parameters); }
  // Of `linears` in all blocks.
  double linear_parameters() const;
  // Of one block, with experts if any has them.
  double block_parameters() const {
    return linear_parameters() / layers + experts * (hidden + expert_size);
  }
  // Of the embeddings and the head.
  double embedding_parameters() const {
    return (tied ? 1 : 2) * vocabulary * hidden + layer_embeddings;
  }
  // Those that one token is multiplied with. Most weights of a diffusion model's modulations, text
  // stream and inner UNet levels meet few tokens, so its `layers` count as standard blocks.
  double multiplied_parameters() const {
    return is_diffusion() ? 12 * layers * hidden * hidden : active;
  }
  // Of all routed experts in all blocks.
  double expert_parameters() const { return (layers - dense_layers) * experts * expert_size; }
  // Width of the feed-forward part, as one token sees it.
  double active_ff() const { return ff + experts_used * expert_ff * (1 - dense_layers / layers); }
};

// By the names in the weight files. A quantized tensor has the shape of its values.
using TensorShapes = std::map<std::string, std::vector<double>>;

// `tensors` may be empty. The result is not `is_known` if the config does not describe the blocks
// and no tensors do. It leaves out quantization. kModel for text that is no valid config.
Result<ModelShape> describe(std::string_view config_json, const TensorShapes& tensors = {});

// The "model." facts of a config.json for config/rules.h; none if it is not a JSON object.
std::map<std::string, std::string, std::less<>> rule_facts(std::string_view config_json);

// From the JSON object of `Sizes` in python/yeto/tasks/diffusion/sizes.py.
ModelShape read_denoiser_shape(std::string_view sizes_json);

}  // namespace yeto::model
