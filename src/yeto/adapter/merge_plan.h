// SPDX-License-Identifier: Apache-2.0
// What a merge makes: every tensor of the merged model, and of what. Reads no values but those of
// the adapter. Thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "yeto/adapter/model_config.h"
#include "yeto/adapter/peft_adapter.h"
#include "yeto/base/result.h"
#include "yeto/weights/model_folder.h"

namespace yeto::adapter {

// What becomes of a tensor that is both embedding and head, if one of them was trained: two
// tensors, both changes in the one, or nothing at all.
enum class TiedRule : std::uint8_t { kUntie, kBoth, kRefuse };

struct MergeRules {
  std::optional<DType> dtype;  // of the result; none: each tensor keeps its own
  TiedRule tied = TiedRule::kUntie;
  std::optional<bool> nf4;  // merge into what NF4 makes of the base; whether its scales are packed
  bool allow_unchanged = false;
  bool nf4_experts = false;  // `nf4` includes the routed experts.
};

struct Change {
  const LoraFactors* factors = nullptr;
  bool transposed = false;  // the tensor is [in, out]
  // Where the files have a tensor for each expert: its number, and the row of the fused weight at
  // which this tensor begins.
  std::uint64_t expert = 0;
  std::uint64_t first_row = 0;
};

struct MergedTensor {
  weights::TensorInfo info;                  // of the result; its place comes with the shards
  weights::TensorRef source;                 // of the base, or a copy that was trained whole
  std::optional<weights::TensorRef> before;  // what the base has there, if the adapter changes it
  // They replace rows of the source, or follow its last one.
  const TokenRows* token_rows = nullptr;
  std::vector<Change> changes;
  std::optional<bool> nf4;
  std::uint64_t nf4_parts = 1;  // So many equal runs of its values were quantized separately.
  bool trained_whole = false;   // It is from a whole model, so its update is not known.
};

struct MergePlan {
  std::vector<MergedTensor> tensors;  // in the order of the base
  std::size_t merged = 0;             // Tensors to which a LoRA update is added.
  std::size_t replaced = 0;           // Other tensors that the adapter replaces, or rows of them.
  // What became of a shared embedding and head that the adapter changes: "shared", "untie", "both".
  std::string tied;
  std::optional<std::uint64_t> vocabulary;  // where the embedding has other rows than the base's

  std::size_t changed() const { return merged + replaced; }
};

// `adapter` must outlive the plan. kModel for an adapter of another model, with the tensors that
// find no place, for one that changes nothing, and for what cannot be merged; kConflict where the
// rule for tied tensors does not fit.
Result<MergePlan> plan_merge(const weights::ModelFolder& base, const ModelConfig& config,
                             const PeftAdapter& adapter, const MergeRules& rules);

}  // namespace yeto::adapter
