// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/quantized_base.h"

#include <algorithm>
#include <set>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/model/families.h"

namespace yeto::fleet {
namespace {

// The bytes of a value's code, and of its part of the scales.
constexpr double kDoubleQuantizedBytes = 0.5159;
constexpr double kSingleQuantizedBytes = 0.5 + 4.0 / 64;
constexpr double kMxfp4Bytes = 0.5 + 1.0 / 32;
// Of the parameters outside experts, if the architecture's sizes are not known.
constexpr double kCoarseLinearShare = 0.94;

// Whether `path` is one of these modules, or inside one. Each may lack the start of its path.
bool is_skipped_module(const std::set<std::string>& skipped, const std::string& path) {
  const std::vector<std::string> parts = split(path, '.');
  for (std::size_t first = 0; first < parts.size(); ++first) {
    std::string name;
    for (std::size_t last = first; last < parts.size(); ++last) {
      name += (name.empty() ? "" : ".") + parts[last];
      if (skipped.contains(name)) {
        return true;
      }
    }
  }
  return false;
}

// The share of the linear layers' parameters in these modules, with the names and sizes of Llama.
double skipped_share(const ModelShape& model, const std::vector<std::string>& modules) {
  if (modules.empty() || !model.is_known()) {
    return 0;
  }
  const double queries = model.heads * model.head_dim;
  const double keys = model.kv_heads * model.head_dim;
  const std::pair<const char*, double> widths[] = {
      {"self_attn.q_proj", queries}, {"self_attn.k_proj", keys},  {"self_attn.v_proj", keys},
      {"self_attn.o_proj", queries}, {"mlp.gate_proj", model.ff}, {"mlp.up_proj", model.ff},
      {"mlp.down_proj", model.ff}};
  const std::set<std::string> skipped(modules.begin(), modules.end());
  double parameters = 0;
  for (int layer = 0; layer < model.layers; ++layer) {
    for (const auto& [name, width] : widths) {
      const std::string path = strf("layers.{}.{}", layer, name);
      if (is_skipped_module(skipped, "language_model.model." + path) ||
          is_skipped_module(skipped, "model.language_model." + path)) {
        parameters += model.hidden * width;
      }
    }
  }
  return std::min(1.0, parameters / model.linear_parameters());
}

// bitsandbytes reaches only linear layers, which most experts were in Transformers 4.
bool had_linear_experts(const ModelShape& model) {
  return model.saved_by.starts_with("4.") && !model::has_trait(model.family, model::kAlwaysFused);
}

bool quantizes_while_loading(const ModelShape& model, const TrainShape& train) {
  return train.nf4 && model.format != WeightFormat::kBitsAndBytes4;
}

}  // namespace

Result<ModelShape> read_model_shape(std::string_view config_json,
                                    const model::TensorShapes& tensors) {
  YETO_ASSIGN(const Quantization quantization, read_quantization(config_json));
  YETO_ASSIGN(ModelShape out, model::describe(config_json, tensors));
  if (!out.is_known()) {
    return fail(ErrorCode::kNotInBuild,
                strf("the planner does not know the architecture \"{}\"", out.family), "",
                "only its parameter count can be used");
  }
  out.format = quantization.format;
  out.quantized = quantized_in_files(out, quantization);
  return out;
}

QuantizedShares quantized_in_files(const ModelShape& model, const Quantization& quantization) {
  const double linear = 1 - skipped_share(model, quantization.skipped);
  switch (quantization.format) {
    case WeightFormat::kBitsAndBytes4:
      return {linear, had_linear_experts(model) ? 1.0 : 0.0,
              quantization.double_quantization ? kDoubleQuantizedBytes : kSingleQuantizedBytes};
    case WeightFormat::kMxfp4:
      return {0, 1, kMxfp4Bytes};
    case WeightFormat::kFp8:
      return {linear, 1, 1};
    case WeightFormat::kPlain:
      break;
  }
  return {};
}

QuantizedShares quantized_in_memory(const ModelShape& model, const TrainShape& train) {
  if (quantizes_while_loading(model, train)) {
    return {1, train.nf4_experts ? 1.0 : 0.0, kDoubleQuantizedBytes};
  }
  return train.full || model.format == WeightFormat::kFp8 ? QuantizedShares{} : model.quantized;
}

double quantized_parameters(const ModelShape& model, const QuantizedShares& shares) {
  if (!shares.any()) {
    return 0;
  }
  if (!model.is_known()) {
    return shares.linear * kCoarseLinearShare * model.active +
           shares.experts * (model.parameters - model.active);
  }
  return shares.linear * model.linear_parameters() + shares.experts * model.expert_parameters();
}

double download_bytes(const ModelShape& model) {
  const double quantized = quantized_parameters(model, model.quantized);
  return model.quantized.value_bytes * quantized +
         2 * (model.parameters + model.unused_parameters + model.text_parameters - quantized);
}

std::string base_format_text(const ModelShape& model, const TrainShape& train) {
  std::string stored(weight_format_name(model.format));
  if (quantizes_while_loading(model, train)) {
    return stored.empty() ? "4-bit NF4" : stored + ", converted to 4-bit NF4";
  }
  if (stored.empty() || quantized_in_memory(model, train).any()) {
    return stored;
  }
  return stored + ", dequantized";
}

std::string_view base_format_key(const ModelShape& model, const TrainShape& train) {
  if (!quantized_in_memory(model, train).any()) {
    return "none";
  }
  return model.format == WeightFormat::kMxfp4 && !train.nf4 ? "mxfp4" : "nf4";
}

}  // namespace yeto::fleet
