// SPDX-License-Identifier: Apache-2.0
#include "yeto/model/model_shape.h"

#include <algorithm>
#include <cmath>

#include "yeto/base/format.h"
#include "yeto/base/non_finite_json.h"
#include "yeto/model/families.h"
#include "yeto/model/readers_impl.h"

namespace yeto::model {
namespace {

constexpr double kLayersMax = 1000;
constexpr double kSizeMax = 1e9;

// Nemotron-H has as many blocks as kinds of block, whatever num_hidden_layers says.
double layer_count(const Json& settings) {
  for (const std::size_t count : {member(settings, "layers_block_type").size(),
                                  text_in(settings, "hybrid_override_pattern").size()}) {
    if (count > 0) {
      return static_cast<double>(count);
    }
  }
  return number(settings, "num_hidden_layers");
}

ModelShape main_sizes(const Json& settings, const std::string& family) {
  const auto size = [&](const char* key, double fallback = 0) {
    return number(settings, key, fallback);
  };
  const auto is_on = [&](const char* key) { return member(settings, key) == Json(true); };
  ModelShape out{.family = family, .layers = layer_count(settings), .hidden = size("hidden_size")};
  out.heads = size("num_attention_heads");
  out.kv_heads = size("num_key_value_heads", out.heads);
  out.query_rank = size("q_lora_rank");
  out.kv_rank = size("kv_lora_rank");
  out.head_dim = out.kv_rank > 0
                     ? size("qk_nope_head_dim") + size("qk_rope_head_dim")
                     : size("head_dim", std::floor(out.hidden / std::max(1.0, out.heads)));
  out.intermediate = size("intermediate_size");
  out.vocabulary = size("vocab_size");
  out.tied = is_on("tie_word_embeddings");
  out.gated = !is_on("_ungated");
  out.norms = std::max(2.0, size("_norms"));
  out.fused_norms = is_on("_layer_norm");
  out.head_norms = is_on("_head_norms") || is_on("use_qk_norm");
  out.has_liger = has_trait(family, kLiger);
  out.joined_values = has_trait(family, kJoinedValues);
  out.scores = has_trait(family, kBlockedScores);
  out.clamped_gate = has_trait(family, kClampedGate);
  out.single_part_blocks = has_trait(family, kSinglePartBlock);
  const std::string activation = text_in(settings, "hidden_act");
  out.recomputes_gate = activation == "silu" && !is_on("_fused_gate_up");
  // gelu_new is the only activation function that Transformers spells out.
  out.activation_steps = activation == "gelu_new" || out.clamped_gate ? 3 : 0;
  out.layer_embeddings =
      out.layers * size("vocab_size_per_layer_input") * size("hidden_size_per_layer_input");
  if (size("num_experts") > 0 && member(settings, "enable_moe_block") != Json(false)) {
    out.experts = size("num_experts");
    out.experts_used = size("num_experts_per_tok", 1);
    out.expert_ff = size("moe_intermediate_size", size("intermediate_size"));
    out.expert_size = (out.gated ? 3 : 2) * size("moe_latent_size", out.hidden) * out.expert_ff;
  }
  return out;
}

// The key of the first size that no model can have; empty if there is none.
std::string invalid_size(const ModelShape& m) {
  const std::pair<const char*, double> sizes[] = {
      {"num_hidden_layers", m.layers <= kLayersMax ? m.layers : 0},
      {"hidden_size", m.hidden},
      {"num_attention_heads", m.heads},
      {"num_key_value_heads", m.kv_heads},
      {"head_dim", m.head_dim},
      {"vocab_size", m.vocabulary},
      {"num_experts", m.experts == 0 ? 1 : m.experts},
      {"moe_intermediate_size", m.experts == 0 ? 1 : m.expert_ff}};
  const auto is_invalid = [](const auto& size) {
    return size.second < 1 || size.second > kSizeMax;
  };
  const auto* const found = std::ranges::find_if(sizes, is_invalid);
  return found == std::end(sizes) ? "" : found->first;
}

// Transformers refuses such a size, and `number` would take its default.
std::string size_given_as_text(const Json& stated) {
  for (const auto& item : stated.items()) {
    const std::string& key = item.key();
    const bool is_size = key.starts_with("num_") || key.ends_with("_size") || key == "head_dim";
    if (is_size && item.value().is_string()) {
      return key;
    }
  }
  return {};
}

// After this, `parameters` counts everything but linear layers, routed experts and towers.
void count_from_config(const Json& settings, ModelShape& model) {
  add_blocks(settings, model);
  model.parameters += (2 * model.layers + 1) * model.hidden + model.embedding_parameters();
}

void sum_up(ModelShape& model, bool peft_skips_mlp) {
  for (Linear& linear : model.linears) {
    linear.share /= model.layers;
    model.ff += linear.attention ? 0 : linear.share * linear.in * linear.out;
    linear.adaptable &= linear.attention || !peft_skips_mlp;
    linear.attention |= model.single_part_blocks;
  }
  model.ff /= (model.gated ? 3 : 2) * model.hidden;
  const double dense = model.parameters + model.linear_parameters();
  const double used = (model.layers - model.dense_layers) * model.experts_used * model.expert_size;
  model.parameters = dense + model.expert_parameters() + model.tower;
  model.active = dense + used - model.layer_embeddings;
  if (model.family == "llama4_text") {  // In training, Transformers passes each token to all.
    model.experts_used = model.experts;
  }
}

// Whether `add_blocks` understands this family: from its defaults it must come to the numbers of
// parameters that Transformers' own model has.
bool is_read_from_config(const Json& row, const std::string& family) {
  const Json settings = with_defaults(member(row, "_counted_with"), row);
  ModelShape model = main_sizes(settings, family);
  if (!invalid_size(model).empty()) {
    return false;
  }
  count_from_config(settings, model);
  sum_up(model, false);
  const auto is_near = [&](double count, const char* key) {
    return std::abs(count - number(row, key)) <= 0.01 * count;
  };
  return is_near(model.parameters - model.expert_parameters(), "_dense_parameters") &&
         is_near(model.expert_parameters(), "_expert_parameters");
}

// People turn YaRN and dynamic scaling on without raising max_position_embeddings.
double extended_positions(const Json& text, double positions) {
  const Json& rope =
      member(text, member(text, "rope_scaling").empty() ? "rope_parameters" : "rope_scaling");
  const std::string kind = text_in(rope, rope.contains("rope_type") ? "rope_type" : "type");
  const double original = number(rope, "original_max_position_embeddings", positions);
  return positions > 0 && (kind == "yarn" || kind == "dynamic")
             ? std::max(positions, std::floor(original * number(rope, "factor", 1)))
             : positions;
}

// The period of Qwen3.5's pattern of blocks.
double attention_interval(const Json& kinds) {
  const auto first = std::find(kinds.begin(), kinds.end(), Json("full_attention"));
  const auto interval = static_cast<std::size_t>(std::distance(kinds.begin(), first)) + 1;
  for (std::size_t at = 0; kinds.is_array() && at < kinds.size(); ++at) {
    if (kinds[at] != ((at + 1) % interval == 0 ? "full_attention" : "linear_attention")) {
      return 0;
    }
  }
  return interval > 1 ? static_cast<double>(interval) : 0;
}

void add_stated(const Json& file, const Json& text, ModelShape& model) {
  model.type = text_in(file, "model_type");
  model.saved_by = text_in(file, "transformers_version");
  const double positions = number(text, "max_position_embeddings");
  model.positions = positions >= 1 && positions < 0x1p31 ? positions : 0;
  model.extended_positions = std::min(0x1p31, extended_positions(text, model.positions));
  model.attention_interval = attention_interval(member(text, "layer_types"));
  if (const Json& tied = member(file, "tie_word_embeddings"); tied.is_boolean()) {
    model.tied = tied.get<bool>() || member(text, "tie_word_embeddings") == Json(true);
  }
}

}  // namespace

void add_linear(ModelShape& model, const Linear& linear) {
  const auto same = std::ranges::find_if(model.linears, [&](const Linear& one) {
    return one.in == linear.in && one.out == linear.out && one.attention == linear.attention &&
           one.adaptable == linear.adaptable;
  });
  if (same != model.linears.end()) {
    same->share += linear.share;
  } else if (linear.in > 0 && linear.out > 0) {
    model.linears.push_back(linear);
  }
}

double ModelShape::linear_parameters() const {
  if (is_diffusion()) {
    return block_linear;
  }
  double out = 0;
  for (const Linear& linear : linears) {
    out += layers * linear.share * linear.in * linear.out;
  }
  return std::round(out);
}

Result<ModelShape> describe(std::string_view config_json, const TensorShapes& tensors) {
  const Json file = try_parse_json(quote_non_finite(config_json));
  if (!file.is_object()) {
    return fail(ErrorCode::kModel, "config.json is not a JSON object");
  }
  const Json whole_row = transformers_row(text_in(file, "model_type"));
  const Json whole = with_defaults(file, whole_row);
  // A model that also sees or hears has the sizes of its language part here.
  const Json& nested = member(file, "text_config");
  const Json& stated = nested.is_object() ? nested : file;
  const std::string usual = text_in(member(whole_row, "_parts"), "text_config");
  std::string family = text_in(stated, "model_type");
  Json row = transformers_row(family);
  if (!usual.empty() && (row.is_null() || !nested.is_object())) {  // Qwen2-VL may be flat.
    row = transformers_row(usual);
    family = nested.is_object() || !file.contains("hidden_size") ? usual : family;
  }
  const Json settings = with_defaults(stated, row);
  ModelShape out = main_sizes(settings, family);
  add_stated(file, with_usual_keys(stated), out);
  bool is_known = is_read_from_config(row, family);
  std::string invalid = invalid_size(out);
  if (invalid.empty()) {
    count_from_config(settings, out);
    add_towers(whole, out);
    is_known |= take_tensors(tensors, settings, out);
    sum_up(out, member(whole_row, "_peft_skips_mlp") == Json(true));
    const bool has_mlp = out.active_ff() >= 1 && out.parameters < 1e18;
    invalid = has_mlp ? size_given_as_text(stated) : "intermediate_size";
  }
  if (is_known && !invalid.empty()) {
    return fail(ErrorCode::kModel,
                strf("config.json of the {} model has a missing or invalid {}", family, invalid),
                "",
                "compare config.json with the one on the Hub, or pass the model's size with "
                "--weights-gb");
  }
  // Eager attention keeps all its scores, which no estimate counts.
  is_known &= out.scores || member(row, "_eager") != Json(true);
  out.layers = is_known ? out.layers : 0;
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
          .linears = {{hidden, hidden, true, 4}, {hidden, 4 * hidden}, {4 * hidden, hidden}},
          .parameters = size("parameters"),
          .active = size("active"),
          .sample_tokens = size("tokens"),
          .block_linear = size("block_linear"),
          .adapter_width = size("adapter_width"),
          .text_parameters = size("text_parameters"),
          .loading_bytes = size("loading_bytes"),
          .unused_parameters = size("unused_parameters")};
}

}  // namespace yeto::model
