// SPDX-License-Identifier: Apache-2.0
// A model's weights as the Hub lays them out: one safetensors file, or several and an index that
// says where each tensor is. Thread-safe.
#pragma once

#include <cstdint>
#include <filesystem>
#include <map>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/weights/safetensors.h"

namespace yeto::weights {

inline constexpr std::string_view kIndexName = "model.safetensors.index.json";

// Names of tensors → the file that each is in.
using WeightMap = std::map<std::string, std::string>;

class ModelFolder {
 public:
  // With an index, the index alone says what belongs to the model. kNotFound for a folder that is
  // none; kModel, with file or tensor, for one without safetensors weights or without an index it
  // needs, a missing file, and a tensor that is missing or named twice; kData for a damaged file.
  static Result<ModelFolder> open(const std::filesystem::path& folder);

  const std::filesystem::path& path() const { return path_; }
  // Weight files of the model, by name, and those beside them that do not belong to it.
  const std::vector<std::string>& files() const { return files_; }
  const std::vector<std::string>& strays() const { return strays_; }
  // By file, then by place in it. A quantized checkpoint shows its dequantized weights, by name.
  const std::vector<TensorRef>& tensors() const { return tensors_; }
  // Null if there is none of that name.
  const TensorRef* find(std::string_view name) const;

 private:
  std::filesystem::path path_;
  std::vector<std::string> files_;
  std::vector<std::string> strays_;
  std::vector<TensorRef> tensors_;
  std::map<std::string, std::size_t, std::less<>> by_name_;
};

// kModel for an index that cannot be understood or names a tensor twice.
Result<WeightMap> read_index(const std::filesystem::path& path);
// As Transformers writes it. `total_size` counts the tensors' bytes.
std::string index_text(const WeightMap& map, std::uint64_t total_size);

// A file of a model to write.
struct Shard {
  std::string name;
  FileHead head;
};
// Deals the tensors, in their order, over files of at most `max_bytes`; a tensor that is larger
// gets a file of its own. One file is called model.safetensors. kInternal as layout_head.
Result<std::vector<Shard>> plan_shards(std::vector<TensorInfo> tensors, std::uint64_t max_bytes);
// Writes the index of a model in several files; nothing for one file. kIo.
Status write_index(const std::filesystem::path& folder, const std::vector<Shard>& shards);

}  // namespace yeto::weights
