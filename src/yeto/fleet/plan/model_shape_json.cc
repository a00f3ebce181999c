// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <cmath>
#include <initializer_list>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/fleet/plan/model_shape.h"
#include "yeto/fleet/plan/quantized_base.h"

namespace yeto::fleet {
namespace {

// What config.json leaves to the library's code.
struct Family {
  std::string_view type;
  bool tied = false;  // where the file does not say
  ModelShape like = {};
};

// Null if there is none of that name.
const Family* find_family(std::string_view type) {
  const ModelShape plain{.gated = false, .fused_norms = true, .has_liger = false};
  const ModelShape head_norms{.head_norms = true};
  const ModelShape hybrid{.head_norms = true, .linear_layers = 1};
  static const Family families[] = {
      {"llama"},
      {"mistral"},
      {"ministral3", false, {.has_liger = false}},
      {"qwen2"},
      {"qwen2_vl"},
      {"qwen2_vl_text"},
      {"qwen2_5_vl"},
      {"qwen2_5_vl_text"},
      {"qwen3", false, head_norms},
      {"gemma2", true, {.norms = 4, .scores = true}},
      {"gemma3_text", true, {.norms = 4, .head_norms = true}},
      {"mixtral"},
      {"qwen3_moe", false, head_norms},
      {"qwen3_vl_text", false, head_norms},
      {"qwen3_vl_moe_text", false, head_norms},
      {"qwen3_5_text", false, hybrid},
      {"qwen3_5_moe_text", false, hybrid},
      {"qwen3_next", false, hybrid},
      {"deepseek_v3"},
      {"gpt_oss",
       false,
       {.scores = true, .activation_steps = 3, .has_liger = false}},  // Its gate is clamped.
      {"phi", false, plain},
      {"gpt_neox",
       false,
       {.gated = false, .fused_norms = true, .joined_values = true, .has_liger = false}},
      {"gpt2", true, plain},
  };
  const auto* const found = std::find_if(std::begin(families), std::end(families),
                                         [&](const Family& one) { return one.type == type; });
  return found == std::end(families) ? nullptr : found;
}

// The first of the names that has a number; else `fallback`.
double number(const Json& json, std::initializer_list<const char*> names, double fallback = 0) {
  for (const char* name : names) {
    const auto found = json.find(name);
    if (found != json.end() && found->is_number()) {
      return found->get<double>();
    }
  }
  return fallback;
}

// The defaults are those of Transformers.
void add_deepseek_sizes(const Json& json, ModelShape& out) {
  out.shared_ff = number(json, {"n_shared_experts"}, 1) * out.expert_ff;
  out.dense_layers = std::min(out.layers, number(json, {"first_k_dense_replace"}, 3));
  out.dense_ff = number(json, {"intermediate_size"}, 18432);
  out.query_rank = json.contains("q_lora_rank") ? number(json, {"q_lora_rank"}) : 1536;
  out.kv_rank = number(json, {"kv_lora_rank"}, 512);
  out.rope_dim = number(json, {"qk_rope_head_dim"}, 64);
  out.head_dim = number(json, {"qk_nope_head_dim"}, 128) + out.rope_dim;
  out.value_dim = number(json, {"v_head_dim"}, 128);
}

void add_linear_attention_sizes(const Json& json, ModelShape& out) {
  const Json kinds = json.value("layer_types", Json());
  const double interval = std::max(1.0, number(json, {"full_attention_interval"}, 4));
  out.linear_layers =
      kinds.is_array()
          ? static_cast<double>(std::count(kinds.begin(), kinds.end(), Json("linear_attention")))
          : out.layers - std::floor(out.layers / interval);
  const double key_dim = number(json, {"linear_key_head_dim"}, 128);
  out.linear_keys = number(json, {"linear_num_key_heads"}, 16) * key_dim;
  out.linear_heads = number(json, {"linear_num_value_heads"}, 32);
  out.linear_values = out.linear_heads * number(json, {"linear_value_head_dim"}, 128);
  out.linear_state = out.linear_values * key_dim;
  out.head_dim = number(json, {"head_dim"}, 256);
  out.shared_ff = out.experts > 0 ? number(json, {"shared_expert_intermediate_size"}, 512) : 0;
}

// As in python/yeto/text/processor.py.
constexpr double kDefaultImageTokens = 1024;

TowerShape qwen_tower(const Json& vision, const ModelShape& model) {
  TowerShape out;
  const bool is_qwen2 = model.family.starts_with("qwen2");
  out.layers = number(vision, {"depth"}, is_qwen2 ? 32 : 27);
  if (model.family.starts_with("qwen2_vl")) {  // Its `hidden_size` is that of the text model.
    out.hidden = number(vision, {"embed_dim"}, 1280);
    out.ff = number(vision, {"mlp_ratio"}, 4) * out.hidden;
  } else {
    out.hidden = number(vision, {"hidden_size"});
    out.ff = number(vision, {"intermediate_size"}, is_qwen2 ? 3420 : 4304);
    out.mlp_matrices = is_qwen2 ? 3 : 2;
  }
  const bool is_deep = model.family.starts_with("qwen3_vl");  // Several layers have a merger.
  const auto mergers = static_cast<double>(
      1 + (is_deep ? vision.value("deepstack_visual_indexes", Json()).size() : 0));
  out.patches_per_token = 4;
  out.token_pixels = 4 * std::pow(number(vision, {"patch_size"}, is_qwen2 ? 14 : 16), 2);
  out.image_tokens = kDefaultImageTokens;
  out.uncapped_tokens = 16384;
  out.projector = mergers * 4 * out.hidden * (4 * out.hidden + model.hidden);
  out.projector_width = mergers * (12 * out.hidden + model.hidden);
  return out;
}

// Pixtral or CLIP, with a projector of two layers. Mistral 3 first merges patches with a third.
TowerShape llava_tower(const Json& json, const Json& vision, const ModelShape& model) {
  TowerShape out;
  out.layers = number(vision, {"num_hidden_layers"}, 24);
  out.hidden = number(vision, {"hidden_size"}, 1024);
  out.ff = number(vision, {"intermediate_size"}, 4096);
  out.patches_per_token = 1;
  out.projector = (out.hidden + model.hidden) * model.hidden;
  out.projector_width = out.hidden + 3 * model.hidden;
  if (text_in(json, "model_type") == "mistral3") {
    out.patches_per_token = std::max(1.0, std::pow(number(json, {"spatial_merge_size"}, 2), 2));
    out.projector += out.patches_per_token * out.hidden * out.hidden;
    out.projector_width += (out.patches_per_token + 1) * out.hidden;
  }
  const double patch = std::max(1.0, number(vision, {"patch_size"}, 16));
  const double patches = std::pow(std::floor(number(vision, {"image_size"}, 1024) / patch), 2);
  if (text_in(vision, "model_type") != "pixtral") {
    out.tile_patches = patches;
    out.image_tokens = patches;
    return out;
  }
  out.mlp_matrices = 3;
  out.dense_mask = true;
  out.token_pixels = out.patches_per_token * patch * patch;
  out.uncapped_tokens = patches / out.patches_per_token;
  out.image_tokens = std::min(kDefaultImageTokens, out.uncapped_tokens);
  return out;
}

// The tower of Gemma 3 and SmolVLM.
TowerShape siglip_tower(const Json& json, const Json& vision, const ModelShape& model) {
  TowerShape out;
  out.hidden = number(vision, {"hidden_size"});
  out.layers = number(vision, {"depth", "num_hidden_layers"}, 12);
  out.ff = number(vision, {"intermediate_size"}, 3072);
  const double side =
      number(vision, {"image_size"}, 224) / std::max(1.0, number(vision, {"patch_size"}, 16));
  out.tile_patches = std::pow(std::floor(side), 2);
  // Gemma 3 averages the patches of one tile. SmolVLM joins them, in up to 17 tiles.
  const bool averages = model.family == "gemma3_text";
  const double joined =
      averages ? 1 : std::max(1.0, std::pow(number(json, {"scale_factor"}, 2), 2));
  out.image_tokens = averages ? std::max(1.0, number(json, {"mm_tokens_per_image"}, 256))
                              : 17 * out.tile_patches / joined;
  out.patches_per_token = averages ? out.tile_patches / out.image_tokens : joined;
  out.projector = joined * out.hidden * model.hidden;
  out.projector_width = joined * out.hidden + model.hidden;
  return out;
}

// `json` is the whole config.
void add_tower(const Json& json, ModelShape& model) {
  const Json vision = json.value("vision_config", Json());
  if (!vision.is_object()) {
    return;
  }
  const std::string type = text_in(json, "model_type");
  TowerShape tower;
  if (type == "llava" || type == "mistral3") {
    tower = llava_tower(json, vision, model);
  } else if (type.starts_with("qwen") || vision.contains("out_hidden_size")) {
    tower = qwen_tower(vision, model);
  } else {
    tower = siglip_tower(json, vision, model);
  }
  if (tower.hidden > 0) {
    const double block = tower.hidden * (4 * tower.hidden + tower.mlp_matrices * tower.ff);
    model.vision = tower;
    model.tower = tower.layers * block + tower.projector;
  }
}

ModelShape sizes_of(const Json& json, const Family& family) {
  ModelShape out = family.like;
  out.family = family.type;
  out.layers = number(json, {"num_hidden_layers", "n_layer"});
  out.hidden = number(json, {"hidden_size", "n_embd"});
  out.heads = number(json, {"num_attention_heads", "n_head"});
  out.kv_heads = number(json, {"num_key_value_heads"}, out.heads);
  out.head_dim = number(json, {"head_dim"}, out.heads > 0 ? out.hidden / out.heads : 0);
  out.ff = number(json, {"intermediate_size", "n_inner"}, 4 * out.hidden);
  out.vocabulary = number(json, {"vocab_size"});
  // The only activation function that the library spells out.
  for (const char* name : {"hidden_act", "activation_function"}) {
    out.activation_steps += json.value(name, Json()) == "gelu_new" ? 3 : 0;
  }
  out.experts = number(json, {"num_local_experts", "num_experts", "n_routed_experts"});
  if (out.experts > 0) {
    out.experts_used = number(json, {"num_experts_per_tok"}, 1);
    out.expert_ff = number(json, {"moe_intermediate_size"}, out.ff);
    out.ff = 0;
  }
  if (family.type == "deepseek_v3") {
    add_deepseek_sizes(json, out);
  }
  if (out.linear_layers > 0) {
    add_linear_attention_sizes(json, out);
  }
  const auto tied = json.find("tie_word_embeddings");
  out.tied = tied != json.end() && tied->is_boolean() ? tied->get<bool>() : family.tied;
  return out;
}

void count_parameters(ModelShape& shape) {
  const double norms = (2 * shape.layers + 1) * shape.hidden;
  const double embeddings = shape.vocabulary * shape.hidden * (shape.tied ? 1 : 2);
  const double unused = (shape.experts - shape.experts_used) * 3 * shape.hidden * shape.expert_ff;
  // What a first block has in place of router and experts.
  const double dense = 3 * shape.hidden * (shape.dense_ff - shape.shared_ff) -
                       shape.experts * (shape.hidden + 3 * shape.hidden * shape.expert_ff);
  shape.parameters =
      norms + embeddings + shape.layers * shape.block_parameters() + shape.dense_layers * dense;
  shape.active = shape.parameters - (shape.layers - shape.dense_layers) * unused;
  shape.parameters += shape.tower;
}

}  // namespace

std::vector<Linear> ModelShape::linears() const {
  const double queries = heads * head_dim;
  const double keys = kv_heads * head_dim;
  std::vector<Linear> out;
  out.reserve(12);  // A search for pass sizes calls this very often.
  out = {
      {hidden, queries, true}, {hidden, keys, true}, {hidden, keys, true}, {queries, hidden, true}};
  if (kv_rank > 0) {
    out = {{query_rank > 0 ? query_rank : hidden, queries, true},
           {hidden, kv_rank + rope_dim, true},
           {kv_rank, heads * (head_dim - rope_dim + value_dim), true},
           {heads * value_dim, hidden, true}};
  }
  if (query_rank > 0) {
    out.push_back({hidden, query_rank, true});
  }
  if (linear_layers > 0) {
    out.front().out *= 2;  // Each query has a gate.
    const double share = linear_layers / layers;
    for (Linear& linear : out) {
      linear.share = 1 - share;
    }
    for (const double width :
         {2 * linear_keys + linear_values, linear_values, linear_heads, linear_heads}) {
      out.push_back({hidden, width, true, share});
    }
    out.push_back({linear_values, hidden, true, share});
  }
  if (const double width = ff + shared_ff; width > 0) {
    out.insert(out.end(), gated ? 2 : 1, {hidden, width, false});
    out.push_back({width, hidden, false});
  }
  return out;
}

double ModelShape::linear_parameters() const {
  if (is_diffusion()) {
    return block_linear;
  }
  double out = 0;
  for (const Linear& linear : linears()) {
    out += layers * linear.share * linear.in * linear.out;
  }
  return out;
}

double ModelShape::block_parameters() const {
  const double router_and_experts = experts * (hidden + 3 * hidden * expert_ff);
  return linear_parameters() / layers + router_and_experts;
}

Result<ModelShape> read_model_shape(std::string_view config_json) {
  Json json = try_parse_json(config_json);
  if (!json.is_object()) {
    return fail(ErrorCode::kModel, "config.json is not a JSON object");
  }
  YETO_ASSIGN(const Quantization quantization, read_quantization(config_json));
  const Json whole = json;
  // A model that also sees or hears has the sizes of its language part here.
  if (const auto text = json.find("text_config"); text != json.end() && text->is_object()) {
    json = Json(*text);
  }
  const auto type = json.find("model_type");
  const std::string name = type != json.end() && type->is_string() ? type->get<std::string>() : "";
  const Family* const family = find_family(name);
  if (family == nullptr) {
    return fail(ErrorCode::kNotInBuild,
                strf("the planner does not know the architecture \"{}\"", name), "",
                "only its parameter count can be used");
  }
  if (name == "gemma3_text") {  // The published files leave out Transformers' defaults.
    json.emplace("vocab_size", 262208);
    json.emplace("num_attention_heads", 8);
    json.emplace("num_key_value_heads", 4);
    json.emplace("head_dim", 256);
  }
  if (text_in(whole, "model_type") == "llava") {  // So do those of LLaVA 1.5 and Pixtral.
    json.emplace("num_hidden_layers", 32);
    json.emplace("hidden_size", 4096);
    json.emplace("num_attention_heads", 32);
    json.emplace("intermediate_size", name == "mistral" ? 14336 : 11008);
  }
  if (name.starts_with("qwen2")) {
    json.emplace("tie_word_embeddings", whole.value("tie_word_embeddings", Json()));
  }
  ModelShape out = sizes_of(json, *family);
  for (const double size : {out.layers, out.hidden, out.heads, out.kv_heads, out.head_dim,
                            out.ff + out.expert_ff, out.vocabulary}) {
    if (!(size >= 1 && size <= 1e9)) {
      return fail(ErrorCode::kModel,
                  strf("config.json of the {} model has a missing or invalid dimension", name), "",
                  "compare config.json with the one on the Hub, or pass the model's size with "
                  "--weights-gb");
    }
  }
  add_tower(whole, out);
  count_parameters(out);
  out.format = quantization.format;
  out.quantized = quantized_in_files(out, quantization, text_in(whole, "transformers_version"));
  return out;
}

ModelShape read_denoiser_shape(std::string_view sizes_json) {
  const Json json = try_parse_json(sizes_json);
  const auto size = [&](const char* key) { return json.value(key, 0.0); };
  const double hidden = size("hidden");
  // Wan's blocks also have cross-attention, and modulate in float32.
  const double norms = text_in(json, "family").starts_with("Wan") ? 6 : 4;
  return {.family = text_in(json, "family"),
          .layers = size("layers"),
          .hidden = hidden,
          .heads = 1,
          .kv_heads = 1,
          .head_dim = hidden,
          .ff = 4 * hidden,
          .gated = false,
          .norms = norms,
          .has_liger = false,
          .parameters = size("parameters"),
          .active = size("active"),
          .sample_tokens = size("tokens"),
          .block_linear = size("block_linear"),
          .adapter_width = size("adapter_width"),
          .text_parameters = size("text_parameters"),
          .loading_bytes = size("loading_bytes"),
          .cache_bytes = size("cache_bytes"),
          .encoding_s = size("encoding_s")};
}

}  // namespace yeto::fleet
