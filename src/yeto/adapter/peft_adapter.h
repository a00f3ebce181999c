// SPDX-License-Identifier: Apache-2.0
// A LoRA adapter as PEFT saves it: what its configuration says, and its tensors sorted by what they
// change. Thread-safe.
#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/artifact/manifest.h"
#include "yeto/base/result.h"
#include "yeto/weights/safetensors.h"

namespace yeto::adapter {

using artifact::kAdapterConfig;
using artifact::kAdapterWeights;

// The two factors of one module's change, scale·B·A, with A of [r, in] and B of [out, r].
struct LoraFactors {
  std::string module;  // as the trained model calls it: "model.layers.0.self_attn.q_proj"
  weights::TensorRef a;
  weights::TensorRef b;
  std::optional<weights::TensorRef> magnitude;  // DoRA: the norm of each of the `out` outputs
  bool embedding = false;                       // the module is a table of `in` rows
  float scale = 0;
  // Of fused experts: which of the module's weights changes, as "down_proj". Expert e has r
  // adjacent rows of A from e·r, and the columns e, e + experts, e + 2·experts, … of B.
  std::string parameter = {};
  std::uint64_t experts = 1;

  std::uint64_t rank() const { return a.info->shape[0] / experts; }
  std::uint64_t inputs() const { return a.info->shape[1]; }
  std::uint64_t outputs() const { return b.info->shape[0]; }
};

// A tensor that takes the place of the base's.
struct FullCopy {
  std::string tensor;  // "lm_head.weight"
  weights::TensorRef values;
  bool of_base = false;  // not trained: the base's own, perhaps with rows for new tokens
};

// Rows of an embedding or head that were trained alone (PEFT's trainable tokens). They take the
// place of the tensor's own rows.
struct TokenRows {
  std::string tensor;                  // "model.embed_tokens.weight"
  weights::TensorRef values;           // [indices.size(), columns]
  std::vector<std::uint64_t> indices;  // The token id of each row.
};

// What the configuration says about the LoRA matrices of one module.
struct ModuleSettings {
  std::optional<std::uint64_t> rank;
  double alpha = 0;
  std::string excluded_by;  // The field because of which PEFT ignores the module; empty if none.
};

struct PeftConfig {
  std::string base;          // name or path of the base; may be empty
  std::string revision;      // of a base on the Hub; may be empty
  bool shares_tied = false;  // embedding and head were trained as one
  bool rslora = false;
  std::optional<bool> dora;
  std::function<ModuleSettings(const std::string& module)> settings_of;
  std::vector<std::string> target_parameters;
  // The ids of trainable tokens, by the end of a module's name, which may be empty.
  std::vector<std::pair<std::string, std::vector<std::uint64_t>>> token_indices;
};
// kModel for what cannot be merged, by its name: adapters of another kind, those whose first values
// changed the base, variants whose change is more than scale·B·A, and unknown fields that are set;
// kNotFound.
Result<PeftConfig> read_peft_config(const std::filesystem::path& folder);

struct PeftAdapter {
  PeftConfig config;
  std::vector<LoraFactors> factors;
  std::vector<FullCopy> copies;
  std::vector<TokenRows> token_rows;
};
// Errors as above, and kModel for a tensor that is not understood, a missing factor, more than one
// adapter on a module, and tensors that contradict the configuration.
Result<PeftAdapter> open_adapter(const std::filesystem::path& folder);

}  // namespace yeto::adapter
