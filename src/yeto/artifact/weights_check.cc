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

class Checker {
 public:
  explicit Checker(const WeightRules& rules) : rules_(rules) {}

  Status look_at(const fs::path& path) {
    YETO_ASSIGN(const weights::SafetensorsFile file, weights::SafetensorsFile::open(path));
    for (const weights::TensorInfo& tensor : file.view().tensors()) {
      YETO_TRY(look_at(path, tensor, file.view().bytes(tensor)));
    }
    return Unit{};
  }
  Status finish(const fs::path& folder) const {
    if (seen_ < rules_.tensors.size()) {
      return fail(ErrorCode::kDamaged,
                  strf("{} of {} tensors are missing from the saved weights",
                       rules_.tensors.size() - seen_, rules_.tensors.size()),
                  folder.string());
    }
    if (rules_.trained && has_factors_ && !changes_) {
      return fail(ErrorCode::kDamaged,
                  "every LoRA B matrix is zero after training, so the adapter has no effect",
                  folder.string(), "check --inner-lr and the loss in metrics.jsonl");
    }
    return Unit{};
  }

 private:
  Status look_at(const fs::path& path, const weights::TensorInfo& tensor, ByteView bytes) {
    const auto wanted = rules_.tensors.find(tensor.name);
    const bool known = wanted != rules_.tensors.end();
    if (bytes.empty() || (known && wanted->second.shape != tensor.shape)) {
      return fail(
          ErrorCode::kDamaged,
          strf("{} was saved with the unexpected shape {}", tensor.name, shape_text(tensor.shape)),
          path.string());
    }
    if (!known && !rules_.tensors.empty()) {
      return fail(ErrorCode::kDamaged,
                  strf("the saved weights contain the unexpected tensor {}", tensor.name),
                  path.string());
    }
    if (!all_finite(tensor.dtype, bytes)) {
      return fail(ErrorCode::kDamaged, strf("{} has NaN or infinite values", tensor.name),
                  path.string(), "lower --inner-lr and train again");
    }
    if (known && !wanted->second.bytes.empty() &&
        !std::ranges::equal(wanted->second.bytes, bytes)) {
      return fail(ErrorCode::kDamaged,
                  strf("the saved values of {} differ from the trained values", tensor.name),
                  path.string());
    }
    seen_ += known ? 1 : 0;
    if (is_second_factor(tensor.name)) {
      has_factors_ = true;
      // All but the sign, for −0 is no change.
      changes_ = changes_ || std::any_of(bytes.begin(), bytes.end(),
                                         [](std::uint8_t byte) { return (byte & 0x7fU) != 0; });
    }
    return Unit{};
  }

  const WeightRules& rules_;
  std::size_t seen_ = 0;
  bool has_factors_ = false;
  bool changes_ = false;
};

}  // namespace

Status check_weights(const fs::path& folder, const std::vector<std::string>& names,
                     const WeightRules& rules) {
  Checker checker(rules);
  for (const std::string& name : names) {
    if (name.ends_with(".safetensors")) {
      YETO_TRY(checker.look_at(folder / name));
    }
  }
  return checker.finish(folder);
}

}  // namespace yeto::artifact
