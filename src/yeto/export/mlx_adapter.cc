// SPDX-License-Identifier: Apache-2.0
#include "yeto/export/mlx_adapter.h"

#include <algorithm>
#include <cstdint>
#include <deque>
#include <string>
#include <utility>
#include <vector>

#include "yeto/adapter/peft_adapter.h"
#include "yeto/artifact/draft.h"
#include "yeto/base/files.h"
#include "yeto/base/json_impl.h"
#include "yeto/weights/safetensors.h"

namespace yeto::exporting {
namespace {

Bytes transposed_matrix(const weights::TensorRef& matrix) {
  const std::uint64_t rows = matrix.info->shape[0];
  const std::uint64_t columns = matrix.info->shape[1];
  const std::uint64_t width = dtype_bytes(matrix.info->dtype);
  const ByteView from = matrix.bytes();
  Bytes out(from.size());
  for (std::uint64_t row = 0; row < rows; ++row) {
    for (std::uint64_t column = 0; column < columns; ++column) {
      std::ranges::copy(from.subspan((row * columns + column) * width, width),
                        out.data() + (column * rows + row) * width);
    }
  }
  return out;
}

// mlx-lm multiplies the input from the left, so both factors are the transposes of PEFT's.
Status write_mlx_weights(const adapter::PeftAdapter& peft, const std::filesystem::path& folder) {
  std::deque<Bytes> storage;
  std::vector<weights::TensorOut> tensors;
  const auto add_transposed = [&](std::string name, const weights::TensorRef& matrix) {
    const weights::TensorInfo& info = *matrix.info;
    storage.push_back(transposed_matrix(matrix));
    tensors.push_back(
        {std::move(name), info.dtype, {info.shape[1], info.shape[0]}, storage.back()});
  };
  for (const adapter::LoraFactors& one : peft.factors) {
    add_transposed(one.module + ".lora_a", one.a);
    add_transposed(one.module + ".lora_b", one.b);
    if (one.magnitude) {
      tensors.push_back(
          {one.module + ".m", one.magnitude->info->dtype, {one.outputs()}, one.magnitude->bytes()});
    }
  }
  return weights::write_safetensors(folder / "adapters.safetensors", tensors, {{"format", "mlx"}});
}

// Yeto trains all layers of an adapter with one rank and one scale, as mlx-lm requires.
std::string mlx_config_text(const adapter::PeftAdapter& peft) {
  std::vector<std::string> keys(peft.factors.size());
  std::ranges::transform(peft.factors, keys.begin(), &adapter::LoraFactors::module);
  const adapter::LoraFactors& first = peft.factors.front();
  return json_document(
      {{"model", peft.config.base},
       {"fine_tune_type", first.magnitude ? "dora" : "lora"},
       {"num_layers", -1},  // All of them.
       {"lora_parameters",
        {{"rank", first.rank()}, {"scale", first.scale}, {"dropout", 0.0}, {"keys", keys}}}});
}

// mlx-lm keeps Transformers' names only for text models that are built like Llama, and has no layer
// for a tied head.
Status check_mlx_names(const adapter::PeftAdapter& peft, bool tied_head) {
  for (const adapter::LoraFactors& one : peft.factors) {
    if (!one.parameter.empty()) {
      return fail(ErrorCode::kConflict, "--style mlx cannot write the adapter of experts", "",
                  "use --merge instead of --style mlx, or train with --lora-expert-r 0");
    }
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
  if (!opened.token_rows.empty()) {
    return fail(ErrorCode::kConflict,
                "an mlx-lm adapter cannot hold the trained rows of stop tokens", "",
                "use --merge instead of --style mlx; mlx-lm loads the merged model");
  }
  YETO_TRY(check_mlx_names(opened, manifest.base.tied_head.value_or(false)));
  YETO_ASSIGN(artifact::Draft draft, artifact::Draft::begin(out));
  YETO_TRY(artifact::copy_files(peft, draft.folder()));
  for (const std::string_view name :
       {artifact::kAdapterWeights, artifact::kManifestName, artifact::kSignatureName}) {
    std::error_code absent;
    std::filesystem::remove(draft.folder() / name, absent);
  }
  YETO_TRY(write_mlx_weights(opened, draft.folder()));
  YETO_TRY(write_file_atomic(draft.folder() / artifact::kAdapterConfig, mlx_config_text(opened)));
  manifest.kind = kMlxLora;
  artifact::SealOptions seal;
  seal.key = key;
  return draft.publish(std::move(manifest), seal);
}

}  // namespace yeto::exporting
