// SPDX-License-Identifier: Apache-2.0
#include "yeto/adapter/peft_adapter.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <map>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/tensor/values.h"

namespace yeto::adapter {
namespace {

constexpr std::string_view kPrefix = "base_model.model.";

enum class Role { kA, kB, kMagnitude, kCopy, kTokenRows, kTrainingState };
struct Mark {
  std::string_view word;
  Role role;
  bool embedding;
};
constexpr std::array<Mark, 8> kMarks = {{
    {"lora_A", Role::kA, false},
    {"lora_B", Role::kB, false},
    {"lora_embedding_A", Role::kA, true},
    {"lora_embedding_B", Role::kB, true},
    {"lora_magnitude_vector", Role::kMagnitude, false},
    {"trainable_tokens_delta", Role::kTokenRows, false},
    {"trainable_tokens_original", Role::kTrainingState, false},
    {"lora_velora_embed", Role::kTrainingState, false},
}};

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
    } else if (part == "base_layer" || part == "original_module") {
      key.of_base = true;
    } else if (part != "token_adapter") {
      key.place += (key.place.empty() ? "" : ".") + std::string(part);
    }
  }
  return key;
}

bool is_fused_experts(std::string_view module) { return module.ends_with(".experts"); }

bool have_equal_values(const weights::TensorRef& a, const weights::TensorRef& b) {
  return a.info->shape == b.info->shape && std::ranges::equal(a.bytes(), b.bytes());
}

bool is_target_parameter(const PeftConfig& config, const std::string& name) {
  return std::ranges::any_of(config.target_parameters, [&](const std::string& target) {
    return ("." + name).ends_with("." + target);
  });
}

// PEFT wraps a module of experts once for each of its targeted weights, the last one outermost.
// Empty if the configuration has none for this wrapper.
std::string expert_parameter(const PeftConfig& config, const std::string& module, bool is_inner) {
  for (const char* name : {"down_proj", "gate_up_proj", "up_proj"}) {
    if (is_target_parameter(config, module + "." + name) && !std::exchange(is_inner, false)) {
      return name;
    }
  }
  return "";
}

class Sorter {
 public:
  explicit Sorter(std::string where) : where_(std::move(where)) {}

  Status add(const weights::TensorRef& tensor) {
    Key key = parse_key(tensor.info->name);
    if (key.role == Role::kTrainingState) {
      return Unit{};
    }
    if (!is_weight_dtype(tensor.info->dtype) || tensor.info->shape.empty()) {
      return refuse(strf("a tensor has the unsupported type {} with {} dimensions",
                         dtype_name(tensor.info->dtype), tensor.info->shape.size()),
                    tensor.info->name);
    }
    if (key.role == Role::kCopy || key.role == Role::kTokenRows) {
      // After tokens were added, PEFT saves embedding and head under several names.
      auto& saved = key.role == Role::kTokenRows ? token_rows_
                    : key.of_base                ? base_copies_
                                                 : copies_;
      const auto [entry, is_new] = saved.emplace(key.place, tensor);
      return is_new || have_equal_values(entry->second, tensor)
                 ? Status(Unit{})
                 : refuse("a tensor appears more than once, with different values", key.place,
                          "save only one adapter, with PEFT's save_pretrained");
    }
    Found& found = modules_[{key.place, key.of_base && is_fused_experts(key.place)}];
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
    for (auto& [place, found] : modules_) {
      const auto& [module, is_inner] = place;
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
      LoraFactors factors{module, *found.a, *found.b, found.magnitude, found.embedding};
      YETO_TRY(is_fused_experts(module) ? count_experts(config, is_inner, factors) : Unit{});
      YETO_ASSIGN(factors.scale, scale_of(config, factors));
      YETO_TRY(check_dora(config, module, found.magnitude.has_value()));
      out.factors.push_back(std::move(factors));
    }
    for (const auto& [tensor, values] : base_copies_) {
      out.copies.push_back({tensor, values, true});
    }
    for (const auto& [tensor, values] : copies_) {
      out.copies.push_back({tensor, values, false});
    }
    for (const auto& [module, values] : token_rows_) {
      YETO_ASSIGN(TokenRows rows, token_rows_of(config, module, values));
      out.token_rows.push_back(std::move(rows));
    }
    if (token_rows_.empty() && !config.token_indices.empty()) {
      return contradiction("lists trainable tokens, but their rows were not saved", "embedding");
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

  Status count_experts(const PeftConfig& config, bool is_inner, LoraFactors& factors) const {
    factors.parameter = expert_parameter(config, factors.module, is_inner);
    if (factors.parameter.empty()) {
      return contradiction("leaves out experts that have LoRA matrices (target_parameters)",
                           factors.module);
    }
    const std::string name = factors.module + "." + factors.parameter;
    const std::uint64_t rank = config.settings_of(name).rank.value_or(0);
    if (rank == 0 || factors.rank() % rank != 0) {
      return contradiction(
          strf("gives each expert rank {}, but together they have {}", rank, factors.rank()), name);
    }
    factors.experts = factors.rank() / rank;
    return factors.magnitude ? refuse("experts cannot have DoRA", name) : Status(Unit{});
  }

  // alpha/r, or alpha/√r.
  Result<float> scale_of(const PeftConfig& config, const LoraFactors& factors) const {
    const std::string& module = factors.module;
    const std::uint64_t rank = factors.rank();
    const std::string weight =
        module + "." + (factors.parameter.empty() ? "weight" : factors.parameter);
    const bool is_parameter = is_target_parameter(config, weight);
    const ModuleSettings settings = config.settings_of(is_parameter ? weight : module);
    if (settings.rank && *settings.rank != rank) {
      return contradiction(
          strf("gives rank {}, but the LoRA matrices have rank {}", *settings.rank, rank), module);
    }
    if (!settings.excluded_by.empty() && !is_parameter) {
      return contradiction(
          strf("leaves out a module that has LoRA matrices ({})", settings.excluded_by), module);
    }
    const auto r = static_cast<double>(rank);
    return static_cast<float>(settings.alpha / (config.rslora ? std::sqrt(r) : r));
  }

  Status check_dora(const PeftConfig& config, const std::string& module, bool has_magnitude) const {
    if (config.dora.value_or(has_magnitude) == has_magnitude) {
      return Unit{};
    }
    return contradiction(strf("sets use_dora to {}, but the module has {} DoRA magnitude vector",
                              !has_magnitude, has_magnitude ? "a" : "no"),
                         module);
  }

  // A head that is tied to the embedding is not listed, and has the embedding's indices.
  Result<TokenRows> token_rows_of(const PeftConfig& config, const std::string& module,
                                  const weights::TensorRef& values) const {
    const auto& lists = config.token_indices;
    auto list =
        std::ranges::find_if(lists, [&](const auto& one) { return module.ends_with(one.first); });
    list = lists.size() == 1 ? lists.begin() : list;
    const std::size_t listed = list == lists.end() ? 0 : list->second.size();
    const std::vector<std::uint64_t>& shape = values.info->shape;
    if (listed == 0 || shape.size() != 2 || shape[0] != listed) {
      return contradiction(strf("lists {} trainable tokens (trainable_token_indices), but {} rows "
                                "were saved",
                                listed, shape[0]),
                           module);
    }
    return TokenRows{module + ".weight", values, list->second};
  }

  tl::unexpected<Error> contradiction(const std::string& what, std::string_view place) const {
    return refuse(strf("{} {}", kAdapterConfig, what), place,
                  strf("use the {} that was saved with these weights", kAdapterConfig));
  }

  tl::unexpected<Error> refuse(const std::string& what, std::string_view place,
                               std::string hint = "") const {
    return fail(ErrorCode::kModel, "the adapter cannot be merged: " + what,
                strf("{}, {}", where_, place), std::move(hint));
  }

  std::string where_;
  // By the module, and whether it is the inner of two wrappers around experts.
  std::map<std::pair<std::string, bool>, Found> modules_;
  std::map<std::string, weights::TensorRef> copies_;
  std::map<std::string, weights::TensorRef> base_copies_;
  std::map<std::string, weights::TensorRef> token_rows_;  // By module.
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
