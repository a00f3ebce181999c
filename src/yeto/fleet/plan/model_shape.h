// SPDX-License-Identifier: Apache-2.0
// The sizes of a decoder that decide what training it takes, from its config.json. Pure functions.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/quantization.h"
#include "yeto/base/result.h"

namespace yeto::fleet {

// A linear layer of each block.
struct Linear {
  double in = 0;
  double out = 0;
  bool attention = false;
  double share = 1;  // of the blocks that have it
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
  std::string family = {};  // model_type; empty if only the number of parameters is known
  double layers = 0;
  double hidden = 0;
  double heads = 0;
  double kv_heads = 0;
  double head_dim = 0;
  double ff = 0;  // width of the feed-forward part of a dense block; 0 for a mixture of experts
  double vocabulary = 0;
  bool tied = false;            // embedding and head are one matrix
  bool gated = true;            // three matrices in the feed-forward part, else two
  double norms = 2;             // over the hidden values, in each block
  bool fused_norms = false;     // one kernel a norm
  bool head_norms = false;      // more of them over queries and keys
  bool joined_values = false;   // values are a part of one tensor with queries and keys
  bool scores = false;          // Attention is computed in blocks of queries.
  double activation_steps = 0;  // further values that its activation function keeps
  double experts = 0;
  double experts_used = 0;  // by one token
  double expert_ff = 0;
  // Only of DeepSeek-V3: an expert that every token passes, first blocks without experts, and
  // queries, keys and values that are made from smaller latent vectors.
  double shared_ff = 0;
  double dense_layers = 0;
  double dense_ff = 0;
  double query_rank = 0;  // 0: queries are made directly
  double kv_rank = 0;
  double rope_dim = 0;  // the part of head_dim that does not come from the latent vector
  double value_dim = 0;
  // Only of Qwen3.5 and Qwen3-Next: blocks with a gated delta rule in place of attention.
  double linear_layers = 0;
  double linear_keys = 0;  // widths, over all heads
  double linear_values = 0;
  double linear_heads = 0;  // of the values
  double linear_state = 0;  // values that one such block keeps of a sequence
  double tower = 0;         // parameters of a vision tower and its projector
  TowerShape vision = {};
  bool has_liger = true;  // Liger has kernels for this family.
  double parameters = 0;  // all of them, a tied head once
  double active = 0;      // those that one token passes
  // Only of a diffusion model, whose blocks differ from each other.
  double sample_tokens = 0;    // of an image or clip, with those of its caption
  double block_linear = 0;     // parameters of the linear layers in all blocks
  double adapter_width = 0;    // trained values per unit of rank
  double text_parameters = 0;  // of the text encoders; 0 if unknown
  double loading_bytes = 0;    // host memory of a process for weights that it casts or converts
  double cache_bytes = 0;      // of the latents and the text embedding of one image or clip
  double encoding_s = 0;       // that one GPU takes to compute them
  // Only of a quantized checkpoint.
  WeightFormat format = WeightFormat::kPlain;
  QuantizedShares quantized = {};

  bool is_diffusion() const { return sample_tokens > 0; }
  bool is_known() const { return layers > 0; }
  bool has_experts() const { return experts > 0 || (!is_known() && active < parameters); }
  // Of one block, without experts.
  std::vector<Linear> linears() const;
  // Parameters of these layers in all blocks, and all parameters of one block.
  double linear_parameters() const;
  double block_parameters() const;
  // Those that one token is multiplied with. Most weights of a diffusion model's modulations, text
  // stream and inner UNet levels meet few tokens, so its `layers` count as standard blocks.
  double multiplied_parameters() const {
    return is_diffusion() ? 12 * layers * hidden * hidden : active;
  }
  // Of all routed experts in all blocks.
  double expert_parameters() const {
    return (layers - dense_layers) * experts * 3 * hidden * expert_ff;
  }
  // Width of the feed-forward part, as one token sees it.
  double active_ff() const { return ff > 0 ? ff : experts_used * expert_ff + shared_ff; }
};

// kModel for text that is no config and for an unsupported quantization; kNotInBuild for an
// architecture whose sizes are not known here.
Result<ModelShape> read_model_shape(std::string_view config_json);

// From the JSON object of `Sizes` in python/yeto/tasks/diffusion/sizes.py.
ModelShape read_denoiser_shape(std::string_view sizes_json);

}  // namespace yeto::fleet
