// SPDX-License-Identifier: Apache-2.0
#include "yeto/export/mlx_adapter.h"

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <deque>
#include <numeric>
#include <string>
#include <utility>
#include <vector>

#include "yeto/adapter/model_config.h"
#include "yeto/adapter/peft_adapter.h"
#include "yeto/artifact/draft.h"
#include "yeto/artifact/private_text.h"
#include "yeto/artifact/usage.h"
#include "yeto/base/files.h"
#include "yeto/base/json_impl.h"
#include "yeto/export/stored_layout.h"
#include "yeto/tensor/values.h"
#include "yeto/weights/quantized_weight.h"
#include "yeto/weights/safetensors.h"

namespace yeto::exporting {
namespace {

// Model types whose experts mlx-lm has in mlp.switch_mlp.
constexpr std::string_view kSwitchModels[] = {"deepseek_v2", "deepseek_v3", "glm4_moe",  "olmoe",
                                              "qwen2_moe",   "qwen3_moe",   "qwen3_next"};

std::vector<float> row_of(const weights::TensorRef& matrix, std::uint64_t row) {
  std::vector<float> out(matrix.info->shape.back());
  weights::read_values(matrix, row * out.size(), out);
  return out;
}

// The tensors of mlx-lm's layers. It has one rank and one scale for all of them. Yeto trains with
// one scale, and factors of a lower rank are padded with zeros.
class MlxLayers {
 public:
  explicit MlxLayers(const adapter::PeftAdapter& peft)
      : scale_(peft.factors.front().scale), dora_(peft.factors.front().magnitude.has_value()) {
    for (const adapter::LoraFactors& one : peft.factors) {
      rank_ = std::max(rank_, one.rank());
    }
    for (const adapter::TokenRows& rows : peft.token_rows) {
      rank_ = std::max<std::uint64_t>(rank_, rows.indices.size());
    }
  }

  // mlx-lm multiplies the input from the left, so both factors are the transposes of PEFT's.
  void add_linear(const adapter::LoraFactors& one) {
    keys_.push_back(one.module);
    transpose(one.a, add("lora_a", {one.inputs(), rank_}), rank_);
    transpose(one.b, add("lora_b", {rank_, one.outputs()}), one.outputs());
    if (one.magnitude) {
      decode_values(one.magnitude->info->dtype, one.magnitude->bytes(), add("m", {one.outputs()}));
    }
  }

  Status add_experts(const adapter::LoraFactors& one, const std::string& model_type) {
    if (model_type != "mixtral" && std::ranges::count(kSwitchModels, model_type) == 0) {
      return fail(
          ErrorCode::kConflict,
          "--style mlx cannot write the adapter of experts for the model type " + model_type, "",
          "use --merge instead of --style mlx, or train with --lora-expert-r 0");
    }
    const std::string block = one.module.substr(0, one.module.rfind(".mlp."));
    const std::string owner =
        block + (model_type == "mixtral" ? ".block_sparse_moe" : ".mlp") + ".switch_mlp.";
    if (one.parameter == "gate_up_proj") {
      const std::uint64_t half = one.outputs() / 2;
      add_switch_linear(owner + "gate_proj", one, 0, half);
      add_switch_linear(owner + "up_proj", one, half, half);
    } else {
      add_switch_linear(owner + one.parameter, one, 0, one.outputs());
    }
    return Unit{};
  }

  // Replacing n rows is an update of rank n: one factor selects the token, and the other holds its
  // row's difference from the base model's.
  Status add_token_rows(const adapter::TokenRows& rows, const weights::ModelFolder& base) {
    const weights::TensorRef* const table = base.find(rows.tensor);
    const bool is_head = rows.tensor == "lm_head.weight";
    if (table == nullptr || (!is_head && rows.tensor != "model.embed_tokens.weight") ||
        table->info->shape.back() != rows.values.info->shape.back() ||
        std::ranges::max(rows.indices) >= table->info->shape.front()) {
      return fail(ErrorCode::kConflict, "mlx-lm's model lacks the trained rows of " + rows.tensor,
                  "", "use --merge instead of --style mlx");
    }
    const std::uint64_t tokens = table->info->shape.front();
    const std::uint64_t width = table->info->shape.back();
    keys_.push_back(rows.tensor.substr(0, rows.tensor.rfind('.')));
    const std::span<float> a = add("lora_a", {is_head ? width : tokens, rank_});
    const std::span<float> b = add("lora_b", {rank_, is_head ? tokens : width});
    const auto select = [&](std::uint64_t token, std::uint64_t k) {
      (is_head ? b[(k * tokens) + token] : a[(token * rank_) + k]) = 1;
    };
    for (std::uint64_t k = 0; k < rows.indices.size(); ++k) {
      select(rows.indices[k], k);
      const std::vector<float> before = row_of(*table, rows.indices[k]);
      const std::vector<float> after = row_of(rows.values, k);
      for (std::uint64_t i = 0; i < width; ++i) {
        (is_head ? a[(i * rank_) + k] : b[(k * width) + i]) = (after[i] - before[i]) / scale_;
      }
    }
    if (!dora_) {
      return Unit{};
    }
    // DoRA changes nothing where the magnitude is the row's norm.
    const std::span<float> norms = add("m", {tokens});
    for (std::uint64_t token = 0; token < tokens; ++token) {
      const auto k =
          static_cast<std::size_t>(std::ranges::find(rows.indices, token) - rows.indices.begin());
      const std::vector<float> row =
          k < rows.indices.size() ? row_of(rows.values, k) : row_of(*table, token);
      norms[token] = std::sqrt(std::inner_product(row.begin(), row.end(), row.begin(), 0.0F));
      if (norms[token] == 0) {
        select(token, 0);  // Any direction avoids 0 / 0.
      }
    }
    return Unit{};
  }

  Status write(const std::filesystem::path& folder, const std::string& model) const {
    YETO_TRY(
        weights::write_safetensors(folder / "adapters.safetensors", tensors_, {{"format", "mlx"}}));
    const Json config = {{"model", model},
                         {"fine_tune_type", dora_ ? "dora" : "lora"},
                         {"num_layers", -1},  // All of them.
                         {"lora_parameters",
                          {{"rank", rank_}, {"scale", scale_}, {"dropout", 0.0}, {"keys", keys_}}}};
    return write_file_atomic(folder / artifact::kAdapterConfig, json_document(config));
  }

 private:
  // A tensor of zeros in the last layer of `keys_`.
  std::span<float> add(const char* leaf, const std::vector<std::uint64_t>& shape) {
    const std::uint64_t bytes = weights::tensor_bytes(DType::kF32, shape);
    std::vector<float>& values = storage_.emplace_back(bytes / sizeof(float));
    const ByteView view(reinterpret_cast<ByteView::pointer>(values.data()), bytes);
    tensors_.push_back({keys_.back() + "." + leaf, DType::kF32, shape, view});
    return values;
  }

  static void transpose(const weights::TensorRef& matrix, std::span<float> out,
                        std::uint64_t stride) {
    for (std::uint64_t row = 0; row < matrix.info->shape[0]; ++row) {
      const std::vector<float> values = row_of(matrix, row);
      for (std::uint64_t column = 0; column < values.size(); ++column) {
        out[(column * stride) + row] = values[column];
      }
    }
  }

  // The layer has `outputs` of the fused weight's outputs, from `first` on.
  void add_switch_linear(std::string key, const adapter::LoraFactors& one, std::uint64_t first,
                         std::uint64_t outputs) {
    keys_.push_back(std::move(key));
    const std::span<float> a = add("lora_a", {one.experts, rank_, one.inputs()});
    const std::span<float> b = add("lora_b", {one.experts, outputs, rank_});
    for (std::uint64_t expert = 0; expert < one.experts; ++expert) {
      for (std::uint64_t k = 0; k < one.rank(); ++k) {
        std::ranges::copy(row_of(one.a, (expert * one.rank()) + k),
                          &a[((expert * rank_) + k) * one.inputs()]);
      }
    }
    for (std::uint64_t output = 0; output < outputs; ++output) {
      const std::vector<float> row = row_of(one.b, first + output);
      for (std::uint64_t column = 0; column < row.size(); ++column) {
        const std::uint64_t expert = column % one.experts;
        b[(((expert * outputs) + output) * rank_) + (column / one.experts)] = row[column];
      }
    }
  }

  float scale_;
  bool dora_;
  std::uint64_t rank_ = 0;
  std::vector<std::string> keys_;
  std::deque<std::vector<float>> storage_;
  std::vector<weights::TensorOut> tensors_;
};

Status write_mlx_files(const adapter::PeftAdapter& peft, const artifact::BasePart& recorded,
                       std::string base_place, const std::filesystem::path& folder) {
  MlxLayers layers(peft);
  std::vector<const adapter::LoraFactors*> experts;
  for (const adapter::LoraFactors& one : peft.factors) {
    if (one.parameter.empty()) {
      layers.add_linear(one);
    } else {
      experts.push_back(&one);
    }
  }
  if (!experts.empty() || !peft.token_rows.empty()) {
    if (base_place.empty()) {
      base_place = artifact::local_base_folder(recorded).value_or(
          peft.config.base + (recorded.revision ? "@" + *recorded.revision : ""));
    }
    YETO_ASSIGN(const weights::ModelFolder base, open_run_base(base_place, recorded));
    YETO_ASSIGN(const adapter::ModelConfig config, adapter::read_model_config(base.path()));
    for (const adapter::LoraFactors* one : experts) {
      YETO_TRY(layers.add_experts(*one, config.type));
    }
    for (const adapter::TokenRows& rows : peft.token_rows) {
      YETO_TRY(layers.add_token_rows(rows, base));
    }
  }
  return layers.write(folder, peft.config.base);
}

// mlx-lm keeps Transformers' names only for text models that are built like Llama, and has no layer
// for a tied head.
Status check_mlx_names(const adapter::PeftAdapter& peft, bool tied_head) {
  for (const adapter::LoraFactors& one : peft.factors) {
    if (one.module == "lm_head" ? tied_head : !one.module.starts_with("model.layers.")) {
      return fail(ErrorCode::kConflict,
                  "mlx-lm's model has no layer " + one.module + " to put the adapter on", "",
                  "use --merge instead of --style mlx");
    }
  }
  return Unit{};
}

}  // namespace

Result<artifact::Manifest> write_mlx_adapter(const std::filesystem::path& peft,
                                             const std::filesystem::path& out,
                                             const std::string& base,
                                             const artifact::SigningKey* key) {
  YETO_ASSIGN(artifact::Manifest manifest, artifact::read_manifest(peft));
  if (manifest.kind != "adapter") {
    return fail(ErrorCode::kConflict, "--style mlx needs the LoRA adapter of a language model", "",
                "remove --style; mlx-lm loads a fully fine-tuned model as it is");
  }
  YETO_ASSIGN(const adapter::PeftAdapter opened, adapter::open_adapter(peft));
  if (!opened.copies.empty() || opened.factors.empty()) {
    return fail(ErrorCode::kConflict,
                "an mlx-lm adapter cannot hold the whole layers of --train-modules", "",
                "use --merge instead of --style mlx; mlx-lm loads the merged model");
  }
  YETO_TRY(check_mlx_names(opened, manifest.base.tied_head.value_or(false)));
  YETO_ASSIGN(artifact::Draft draft, artifact::Draft::begin(out));
  YETO_TRY(artifact::copy_files(peft, draft.folder()));
  for (const std::string_view name :
       {artifact::kAdapterWeights, artifact::kManifestName, artifact::kSignatureName,
        std::string_view(artifact::kModelCardName)}) {
    std::error_code absent;
    std::filesystem::remove(draft.folder() / name, absent);
  }
  YETO_TRY(write_mlx_files(opened, manifest.base, base, draft.folder()));
  manifest.kind = kMlxLora;
  artifact::SealOptions seal;
  seal.key = key;
  return draft.publish(std::move(manifest), seal);
}

}  // namespace yeto::exporting
