// SPDX-License-Identifier: Apache-2.0
#include "yeto/weights/model_folder.h"

#include <algorithm>
#include <set>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/weights/quantized_checkpoint.h"

namespace yeto::weights {
namespace {

namespace fs = std::filesystem;

// What a tensor takes in the JSON of a file beyond its name, at most: type, 20 digits each for
// offsets and a few dimensions.
constexpr std::uint64_t kEntryBytes = 256;
constexpr std::uint64_t kFileBytes = 64;  // length, metadata, braces and padding
const Metadata kMetadata = {{"format", "pt"}};

tl::unexpected<Error> unusable(std::string what, const fs::path& where, std::string hint) {
  return fail(ErrorCode::kModel, std::move(what), where.string(), std::move(hint));
}

struct Listing {
  std::vector<std::string> weights;  // *.safetensors
  std::set<std::string> others;      // suffixes of weights in other formats
};

Result<Listing> list_weights(const fs::path& folder) {
  static const std::set<std::string> kOtherFormats = {".bin",  ".gguf", ".h5",
                                                      ".onnx", ".pt",   ".pth"};
  Listing out;
  std::error_code error;
  for (fs::directory_iterator at(folder, error), end; !error && at != end; at.increment(error)) {
    const fs::path name = at->path().filename();
    if (name.extension() == ".safetensors") {
      out.weights.push_back(name.string());
    } else if (kOtherFormats.contains(name.extension().string())) {
      out.others.insert(name.extension().string());
    }
  }
  if (error) {
    const bool missing = error.value() == ENOENT || error.value() == ENOTDIR;
    return missing ? Result<Listing>(fail(ErrorCode::kNotFound, "the model folder does not exist",
                                          folder.string()))
                   : fail(io_error("cannot list folder", folder.string(), error.value()));
  }
  std::sort(out.weights.begin(), out.weights.end());
  return out;
}

Status check_single(const Listing& listing, const fs::path& folder) {
  if (listing.weights.size() == 1) {
    return Unit{};
  }
  std::string names;
  for (const std::string& name : listing.weights.empty()
                                     ? std::vector(listing.others.begin(), listing.others.end())
                                     : listing.weights) {
    names += (names.empty() ? "" : ", ") + name;
  }
  if (listing.weights.empty()) {
    return unusable(names.empty() ? "the folder has no weights"
                                  : strf("the folder has no safetensors weights, only {}", names),
                    folder, "save the model as safetensors");
  }
  return unusable(strf("the folder has {} weight files ({}) and no {}", listing.weights.size(),
                       names, kIndexName),
                  folder, "a sharded model needs its index file; download the model again");
}

// A name in the index must be that of a file beside it.
bool is_plain(const std::string& name) {
  return !name.empty() && fs::path(name).filename() == name;
}

}  // namespace

const TensorRef* ModelFolder::find(std::string_view name) const {
  const auto found = by_name_.find(name);
  return found == by_name_.end() ? nullptr : &tensors_[found->second];
}

Result<ModelFolder> ModelFolder::open(const fs::path& folder) {
  ModelFolder out;
  out.path_ = folder;
  YETO_ASSIGN(const Listing listing, list_weights(folder));
  const bool has_index = fs::exists(folder / kIndexName);
  WeightMap map;
  if (has_index) {
    YETO_ASSIGN(map, read_index(folder / kIndexName));
    std::set<std::string> names;
    for (const auto& [tensor, file] : map) {
      names.insert(file);
    }
    out.files_.assign(names.begin(), names.end());
  } else {
    YETO_TRY(check_single(listing, folder));
    out.files_ = listing.weights;
  }
  std::set_difference(listing.weights.begin(), listing.weights.end(), out.files_.begin(),
                      out.files_.end(), std::back_inserter(out.strays_));
  for (const std::string& name : out.files_) {
    if (!is_plain(name) || !fs::exists(folder / name)) {
      return unusable(strf("the weight file {} is missing", name), folder,
                      "download the model again");
    }
    YETO_ASSIGN(const SafetensorsFile file, SafetensorsFile::open(folder / name));
    for (const TensorInfo& info : file.view().tensors()) {
      const auto entry = map.find(info.name);
      if (has_index && (entry == map.end() || entry->second != name)) {
        if (entry == map.end()) {
          continue;  // the index is the authority
        }
        return unusable(
            strf("the tensor {} is in two weight files, {} and {}", info.name, entry->second, name),
            folder, "download the model again");
      }
      out.by_name_.emplace(info.name, out.tensors_.size());
      out.tensors_.push_back({file, &info});
    }
  }
  for (const auto& [tensor, file] : map) {
    if (!out.by_name_.contains(tensor)) {
      return unusable(strf("the tensor {} is missing: {} does not have it", tensor, file), folder,
                      "download the model again");
    }
  }
  YETO_ASSIGN(out.tensors_, dequantized_tensors(out));
  out.by_name_.clear();
  for (std::size_t i = 0; i < out.tensors_.size(); ++i) {
    out.by_name_.emplace(out.tensors_[i].info->name, i);
  }
  return out;
}

Result<std::vector<Shard>> plan_shards(std::vector<TensorInfo> tensors, std::uint64_t max_bytes) {
  std::vector<std::vector<TensorInfo>> parts(1);
  std::uint64_t bytes = kFileBytes;
  for (TensorInfo& tensor : tensors) {
    const std::uint64_t more =
        tensor_bytes(tensor.dtype, tensor.shape) + tensor.name.size() + kEntryBytes;
    if (!parts.back().empty() && bytes + more > max_bytes) {
      parts.emplace_back();
      bytes = kFileBytes;
    }
    bytes += more;
    parts.back().push_back(std::move(tensor));
  }
  std::vector<Shard> out;
  for (std::vector<TensorInfo>& part : parts) {
    YETO_ASSIGN(FileHead head, layout_head(std::move(part), kMetadata));
    out.push_back({parts.size() == 1
                       ? "model.safetensors"
                       : strf("model-{:05}-of-{:05}.safetensors", out.size() + 1, parts.size()),
                   std::move(head)});
  }
  return out;
}

Status write_index(const fs::path& folder, const std::vector<Shard>& shards) {
  if (shards.size() == 1) {
    return Unit{};
  }
  WeightMap map;
  std::uint64_t bytes = 0;
  for (const Shard& shard : shards) {
    for (const TensorInfo& tensor : shard.head.tensors) {
      map.emplace(tensor.name, shard.name);
      bytes += tensor.end - tensor.begin;
    }
  }
  return write_file_atomic(folder / kIndexName, index_text(map, bytes));
}

}  // namespace yeto::weights
