// SPDX-License-Identifier: Apache-2.0
// The configuration of a model, as far as a merge looks into it or changes it. Thread-safe.
#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>

#include "yeto/base/result.h"
#include "yeto/tensor/dtype.h"

namespace yeto::adapter {

struct ModelConfig {
  std::string text;            // the whole file, after quote_non_finite
  std::string type;            // "llama"
  std::optional<bool> tied;    // embedding and head are one tensor; none: the model's own default
  std::optional<DType> dtype;  // of the stored weights, as far as it is one of ours
};
// kModel.
Result<ModelConfig> read_model_config(const std::filesystem::path& folder);

inline constexpr const char* kChatTemplateName = "chat_template.jinja";
// The chat template of a folder's tokenizer, in that file or in tokenizer_config.json; of several
// the one named "default". Empty if there is none.
std::string read_chat_template(const std::filesystem::path& folder);

// The text of a whole model's config.json, laid out as its base's, and with the RoPE settings also
// under the keys of Transformers 4. `base` is `trained` if it is unknown.
std::string repaired_config(const ModelConfig& trained, const ModelConfig& base);

struct ConfigChanges {
  DType dtype = DType::kF32;  // of the stored weights
  std::optional<bool> tied;
  std::optional<std::uint64_t> vocabulary;
};
// The file with the changes, and without what it said of quantisation. Models of several parts say
// such things in each of them.
std::string changed_config(const ModelConfig& config, const ConfigChanges& changes);

}  // namespace yeto::adapter
