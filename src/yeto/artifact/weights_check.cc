// SPDX-License-Identifier: Apache-2.0
#include "yeto/artifact/weights_check.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/tensor/values.h"
#include "yeto/weights/safetensors.h"

namespace yeto::artifact {
namespace {

namespace fs = std::filesystem;

std::string shape_text(const std::vector<std::uint64_t>& shape) {
  std::string out;
  for (const std::uint64_t dimension : shape) {
    out += strf("{}{}", out.empty() ? "" : ", ", dimension);
  }
  return strf("({})", out);
}

// B of a LoRA layer is its second factor, which begins as zero.
bool is_second_factor(std::string_view name) {
  return name.find(".lora_B.") != name.npos || name.find(".lora_embedding_B") != name.npos;
}

// `wanted` is null for a tensor that the rules do not name.
Status check_tensor(const fs::path& path, const weights::TensorInfo& tensor, ByteView bytes,
                    const WantedTensor* wanted, const WeightRules& rules) {
  const auto damaged = [&](std::string what, const char* hint = "") {
    return fail(ErrorCode::kDamaged, std::move(what), path.string(), hint);
  };
  if (bytes.empty() || (wanted != nullptr && wanted->shape != tensor.shape)) {
    return damaged(
        strf("{} was saved with the unexpected shape {}", tensor.name, shape_text(tensor.shape)));
  }
  if (wanted == nullptr && !rules.tensors.empty()) {
    return damaged(strf("the saved weights contain the unexpected tensor {}", tensor.name));
  }
  if (!all_finite(tensor.dtype, bytes) && !is_clipping_bound(tensor.name)) {
    return damaged(strf("{} has NaN or infinite values", tensor.name),
                   "lower --inner-lr and train again");
  }
  if (wanted != nullptr && !wanted->bytes.empty() && !std::ranges::equal(wanted->bytes, bytes)) {
    return damaged(strf("the saved values of {} differ from the trained values", tensor.name));
  }
  return Unit{};
}

}  // namespace

bool is_clipping_bound(std::string_view tensor) {
  return tensor.ends_with(".input_min") || tensor.ends_with(".input_max") ||
         tensor.ends_with(".output_min") || tensor.ends_with(".output_max");
}

Status check_weights(const fs::path& folder, const std::vector<std::string>& names,
                     const WeightRules& rules) {
  std::size_t seen = 0;
  bool has_factors = false;
  bool changes = false;
  for (const std::string& name : names) {
    // These folders of a diffusion adapter have other names for its tensors, or earlier values.
    if (!name.ends_with(".safetensors") || name.starts_with("comfyui/") ||
        name.starts_with("samples/")) {
      continue;
    }
    YETO_ASSIGN(const weights::SafetensorsFile file, weights::SafetensorsFile::open(folder / name));
    for (const weights::TensorInfo& tensor : file.view().tensors()) {
      const ByteView bytes = file.view().bytes(tensor);
      const auto found = rules.tensors.find(tensor.name);
      const bool known = found != rules.tensors.end();
      YETO_TRY(check_tensor(folder / name, tensor, bytes, known ? &found->second : nullptr, rules));
      seen += known ? 1 : 0;
      if (is_second_factor(tensor.name)) {
        has_factors = true;
        // All but the sign, for −0 is no change.
        changes =
            changes || std::ranges::any_of(bytes, [](auto byte) { return (byte & 0x7fU) != 0; });
      }
    }
  }
  if (seen < rules.tensors.size()) {
    return fail(ErrorCode::kDamaged,
                strf("{} of {} tensors are missing from the saved weights",
                     rules.tensors.size() - seen, rules.tensors.size()),
                folder.string());
  }
  if (rules.trained && has_factors && !changes) {
    return fail(ErrorCode::kDamaged,
                "every LoRA B matrix is zero after training, so the adapter has no effect",
                folder.string(), "check --inner-lr and the loss in metrics.jsonl");
  }
  return Unit{};
}

}  // namespace yeto::artifact
