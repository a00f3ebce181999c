// SPDX-License-Identifier: Apache-2.0
#include "yeto/adapter/peft_adapter.h"

#include <algorithm>
#include <array>
#include <map>

#include "yeto/base/format.h"
#include "yeto/tensor/values.h"

namespace yeto::adapter {
namespace {

constexpr std::string_view kPrefix = "base_model.model.";

enum class Role { kA, kB, kMagnitude, kCopy };
struct Mark {
  std::string_view word;
  Role role;
  bool embedding;
};
constexpr std::array<Mark, 5> kMarks = {{{"lora_A", Role::kA, false},
                                         {"lora_B", Role::kB, false},
                                         {"lora_embedding_A", Role::kA, true},
                                         {"lora_embedding_B", Role::kB, true},
                                         {"lora_magnitude_vector", Role::kMagnitude, false}}};

// What a name in the file stands for: "….q_proj.lora_A.weight". Between the mark and "weight" an
// adapter's own name may stand.
struct Key {
  std::string place;  // the module, or of a copy the tensor
  Role role = Role::kCopy;
  bool embedding = false;
  bool of_base = false;
};

Key parse_key(std::string_view name) {
  name.remove_prefix(name.starts_with(kPrefix) ? kPrefix.size() : 0);
  Key key;
  while (!name.empty()) {
    const std::string_view part = name.substr(0, name.find('.'));
    name.remove_prefix(std::min(part.size() + 1, name.size()));
    const auto* mark = std::find_if(kMarks.begin(), kMarks.end(),
                                    [&](const Mark& one) { return one.word == part; });
    if (mark != kMarks.end()) {
      key.role = mark->role;
      key.embedding = mark->embedding;
      break;
    }
    if (part == "modules_to_save") {
      name.remove_prefix(name.find('.') == name.npos ? 0 : name.find('.') + 1);
    } else if (part == "base_layer") {
      key.of_base = true;
    } else {
      key.place += (key.place.empty() ? "" : ".") + std::string(part);
    }
  }
  return key;
}

class Sorter {
 public:
  explicit Sorter(std::string where) : where_(std::move(where)) {}

  Status add(const weights::TensorRef& tensor) {
    Key key = parse_key(tensor.info->name);
    if (!is_weight_dtype(tensor.info->dtype) || tensor.info->shape.empty()) {
      return refuse(strf("a tensor has the unsupported type {} with {} dimensions",
                         dtype_name(tensor.info->dtype), tensor.info->shape.size()),
                    tensor.info->name);
    }
    if (key.role == Role::kCopy) {
      return copies_.emplace(key.place, FullCopy{key.place, tensor, key.of_base}).second
                 ? Status(Unit{})
                 : refuse("a tensor appears more than once", key.place);
    }
    Found& found = modules_[key.place];
    std::optional<weights::TensorRef>& place = key.role == Role::kA   ? found.a
                                               : key.role == Role::kB ? found.b
                                                                      : found.magnitude;
    if (place) {
      return refuse(key.role == Role::kMagnitude
                        ? "the module has more than one DoRA magnitude vector"
                        : "the module has more than one adapter",
                    key.place);
    }
    place = tensor;
    found.embedding |= key.embedding;
    return Unit{};
  }

  Result<PeftAdapter> finish(PeftConfig config) && {
    PeftAdapter out;
    for (auto& [module, found] : modules_) {
      if (!found.a || !found.b) {
        return refuse(strf("the LoRA matrix {} is missing", found.a ? "B" : "A"), module);
      }
      const std::vector<std::uint64_t>& a = found.a->info->shape;
      const std::vector<std::uint64_t>& b = found.b->info->shape;
      if (a.size() != 2 || b.size() != 2 || a[0] != b[1] || a[0] == 0) {
        return refuse("the LoRA matrices A and B have incompatible shapes", module);
      }
      if (found.magnitude && found.magnitude->info->end - found.magnitude->info->begin !=
                                 b[0] * dtype_bytes(found.magnitude->info->dtype)) {
        return refuse("the DoRA magnitude vector does not have one value per output", module);
      }
      const auto scale = static_cast<float>(config.scale_of(module, a[0]));
      out.factors.push_back({module, std::move(*found.a), std::move(*found.b),
                             std::move(found.magnitude), found.embedding, scale});
    }
    for (auto& [tensor, copy] : copies_) {
      out.copies.push_back(std::move(copy));
    }
    out.config = std::move(config);
    return out;
  }

 private:
  struct Found {
    std::optional<weights::TensorRef> a;
    std::optional<weights::TensorRef> b;
    std::optional<weights::TensorRef> magnitude;
    bool embedding = false;
  };

  tl::unexpected<Error> refuse(std::string what, std::string_view place) const {
    return fail(ErrorCode::kModel, "the adapter cannot be merged: " + std::move(what),
                strf("{}, {}", where_, place));
  }

  std::string where_;
  std::map<std::string, Found> modules_;
  std::map<std::string, FullCopy> copies_;
};

}  // namespace

Result<PeftAdapter> open_adapter(const std::filesystem::path& folder) {
  YETO_ASSIGN(PeftConfig config, read_peft_config(folder));
  const std::filesystem::path path = folder / kAdapterWeights;
  const Result<weights::SafetensorsFile> file = weights::SafetensorsFile::open(path);
  if (!file && file.error().code == ErrorCode::kNotFound) {
    return fail(ErrorCode::kNotFound, strf("the adapter folder has no {}", kAdapterWeights),
                folder.string(),
                ".bin adapters are not supported: save the adapter as safetensors");
  }
  YETO_TRY(file);
  Sorter sorter(path.string());
  for (const weights::TensorInfo& info : file->view().tensors()) {
    YETO_TRY(sorter.add({*file, &info}));
  }
  return std::move(sorter).finish(std::move(config));
}

}  // namespace yeto::adapter
