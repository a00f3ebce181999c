// SPDX-License-Identifier: Apache-2.0
// Merges an adapter into its base: a new model folder, written once from front to back, in memory
// that does not grow with the model.
#pragma once

#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/adapter/merge_plan.h"
#include "yeto/adapter/rounding.h"
#include "yeto/artifact/manifest.h"
#include "yeto/artifact/signature.h"
#include "yeto/base/result.h"

namespace yeto::adapter {

// "bf16", "fp16" or "fp32".
std::string_view dtype_word(DType dtype);

// kUsage, with the command that converts, for a name that ends in ".gguf".
Status refuse_gguf(std::string_view target);

struct MergeOptions {
  std::filesystem::path adapter;  // Or a whole model, which is copied with repaired files.
  std::string base;               // a folder, or a model of the Hub; empty: what the adapter says
  std::filesystem::path out;
  std::optional<DType> dtype;  // of the result; none: each tensor keeps its own
  Rounding rounding = Rounding::kAuto;
  std::uint64_t shard_bytes_max = 5'000'000'000;
  TiedRule tied = TiedRule::kUntie;
  bool allow_unchanged = false;  // Otherwise an adapter that changes no weight is refused.
  bool nf4_base = false;         // merge into the 4-bit values that the adapter was trained on
  bool resume = false;           // take over whole files that an interrupted merge has left
  std::optional<artifact::SigningKey> key;  // signs the manifest; none: it is not signed
  std::size_t workers = 1;
  // Called by any worker, with the bytes made so far; false ends the merge with kClosed.
  std::function<bool(std::uint64_t)> go_on;
};

// A merge whose inputs fit each other.
struct MergeJob {
  PeftAdapter adapter;
  artifact::Manifest manifest;  // of the result, as far as it follows from the adapter's
  bool whole_model = false;     // There is no adapter, and `base` is the trained model itself.
  weights::ModelFolder base;
  std::filesystem::path base_files;  // Has the tokenizer and configuration from before training.
  ModelConfig config;
  MergePlan plan;
  std::vector<weights::Shard> shards;
  std::uint64_t bytes = 0;         // of all tensors
  DType dtype = DType::kF32;       // of most of them
  std::vector<std::string> notes;  // what a user should know
};
// Refuses what can be refused without reading the base's values. kConflict, kModel, kNotFound,
// kNotInBuild.
Result<MergeJob> prepare_merge(const MergeOptions& options);

// Gives the manifest of the new folder. kModel, with the tensor, for values that are not finite,
// and for a change that rounding swallows; kDamaged for a base of other content than the adapter
// was trained on; kDelivery, kPermission, kConflict, kIo, kClosed. After an error the target is as
// it was; after kIo and kClosed files that are whole are kept for `resume`.
Result<artifact::Manifest> run_merge(const MergeJob& job, const MergeOptions& options);

}  // namespace yeto::adapter
