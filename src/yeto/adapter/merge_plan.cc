// SPDX-License-Identifier: Apache-2.0
#include "yeto/adapter/merge_plan.h"

#include <algorithm>
#include <array>
#include <map>
#include <set>

#include "yeto/base/format.h"
#include "yeto/tensor/values.h"

namespace yeto::adapter {
namespace {

using weights::TensorInfo;
using weights::TensorRef;

constexpr std::string_view kWeight = ".weight";
constexpr std::size_t kListed = 10;
// Last parts of modules' names, as the learner knows them.
constexpr std::array<std::string_view, 3> kHeads = {"lm_head", "embed_out", "output"};
constexpr std::array<std::string_view, 4> kEmbeddings = {"embed_tokens", "embed_in", "wte",
                                                         "word_embeddings"};
constexpr std::array<std::string_view, 3> kRouters = {"gate", "router", "shared_expert_gate"};
// Models whose linear layers are [in, out].
constexpr std::array<std::string_view, 4> kTransposedTypes = {"gpt2", "openai-gpt", "imagegpt",
                                                              "decision_transformer"};
// Where models of several parts keep their text model: in memory, and in the files of older ones.
constexpr std::array<std::array<std::string_view, 2>, 3> kMoved = {
    {{"model.language_model.", "language_model.model."},
     {"model.language_model.", "model."},
     {"lm_head.", "language_model.lm_head."}}};

template <std::size_t N>
bool is_one_of(const std::array<std::string_view, N>& words, std::string_view word) {
  return std::find(words.begin(), words.end(), word) != words.end();
}

// "lm_head" of "lm_head.weight"; nothing for a bias.
std::string_view leaf_of(std::string_view tensor) {
  if (!tensor.ends_with(kWeight)) {
    return "";
  }
  tensor.remove_suffix(kWeight.size());
  return tensor.substr(tensor.rfind('.') + 1);
}
bool is_head(std::string_view tensor) { return is_one_of(kHeads, leaf_of(tensor)); }
bool is_embedding(std::string_view tensor) { return is_one_of(kEmbeddings, leaf_of(tensor)); }

// A name of the trained model as files may have it: Transformers adds, drops and moves the first
// parts when it loads.
std::vector<std::string> names_in_files(const std::string& name) {
  std::vector<std::string> out = {name};
  for (const auto& [now, before] : kMoved) {
    if (name.starts_with(now)) {
      out.push_back(std::string(before) + name.substr(now.size()));
    }
  }
  out.push_back(name.substr(name.find('.') + 1));
  out.push_back("model." + name);
  return out;
}

bool is_zero(const TensorRef& tensor) {
  const ByteView bytes = tensor.bytes();
  std::vector<float> values(bytes.size() / dtype_bytes(tensor.info->dtype));
  decode_values(tensor.info->dtype, bytes, values);
  return std::all_of(values.begin(), values.end(), [](float value) { return value == 0.0F; });
}

// What the adapter does to one tensor.
struct Trained {
  const LoraFactors* factors = nullptr;
  const FullCopy* copy = nullptr;
  explicit operator bool() const { return factors != nullptr || copy != nullptr; }
};

class Planner {
 public:
  Planner(const weights::ModelFolder& base, const ModelConfig& config, const PeftAdapter& adapter,
          const MergeRules& rules)
      : base_(base), config_(config), adapter_(adapter), rules_(rules) {}

  Result<MergePlan> make() {
    for (const TensorRef& tensor : base_.tensors()) {
      by_name_.emplace(tensor.info->name, plan_.tensors.size());
      plan_.tensors.push_back({*tensor.info, tensor, {}, {}, {}});
    }
    YETO_TRY(collect());
    YETO_TRY(check_does_something());
    transposed_layers_ = layers_are_transposed();
    YETO_TRY(settle_tie());
    YETO_TRY(place_all());
    YETO_TRY(check_vocabulary());
    for (MergedTensor& tensor : plan_.tensors) {
      if (rules_.nf4 && was_packed(tensor.info)) {
        tensor.nf4 = rules_.nf4;
      }
      if (rules_.dtype && is_weight_dtype(tensor.info.dtype)) {
        tensor.info.dtype = *rules_.dtype;
      }
      plan_.changed += tensor.before ? 1 : 0;
    }
    return std::move(plan_);
  }

 private:
  // By the tensor's name in the trained model. A copy of the base's own values takes their place at
  // once: it is saved where rows for new tokens were added.
  Status collect() {
    for (const FullCopy& copy : adapter_.copies) {
      if (!copy.of_base) {
        trained_[copy.tensor].copy = &copy;
        continue;
      }
      const std::optional<std::size_t> home = home_of(copy.tensor);
      const std::optional<std::size_t> place = home || !is_head(copy.tensor) ? home : embedding();
      if (place) {
        plan_.tensors[*place].before = plan_.tensors[*place].source;
        YETO_TRY(replace(plan_.tensors[*place], copy));
      }
    }
    for (const LoraFactors& factors : adapter_.factors) {
      trained_[factors.module + std::string(kWeight)].factors = &factors;
    }
    return Unit{};
  }

  std::optional<std::size_t> embedding() const {
    const auto found = std::find_if(plan_.tensors.begin(), plan_.tensors.end(),
                                    [](const auto& one) { return is_embedding(one.info.name); });
    return found == plan_.tensors.end()
               ? std::nullopt
               : std::optional(static_cast<std::size_t>(found - plan_.tensors.begin()));
  }

  Status check_does_something() const {
    const bool idle = std::all_of(
        adapter_.factors.begin(), adapter_.factors.end(), [](const LoraFactors& factors) {
          return !factors.magnitude && (is_zero(factors.b) || is_zero(factors.a));
        });
    const bool copies = std::any_of(adapter_.copies.begin(), adapter_.copies.end(),
                                    [](const FullCopy& copy) { return !copy.of_base; });
    if (!copies && idle) {
      return fail(ErrorCode::kModel,
                  adapter_.factors.empty() ? "the adapter has no tensors"
                                           : "the adapter changes nothing: every B·A is zero",
                  "", "check that it was trained: look at the run's learning rate and loss");
    }
    return Unit{};
  }

  // The place in plan_.tensors, or none.
  std::optional<std::size_t> home_of(const std::string& name) const {
    for (const std::string& candidate : names_in_files(name)) {
      if (const auto found = by_name_.find(candidate); found != by_name_.end()) {
        return found->second;
      }
    }
    return std::nullopt;
  }

  // Shapes tell it, where a layer is not square.
  bool layers_are_transposed() const {
    for (const LoraFactors& factors : adapter_.factors) {
      const std::string name = factors.module + std::string(kWeight);
      const std::optional<std::size_t> home = home_of(name);
      if (home && !factors.embedding && !is_head(name) && factors.inputs() != factors.outputs()) {
        const std::vector<std::uint64_t>& shape = plan_.tensors[*home].info.shape;
        return shape == std::vector{factors.inputs(), factors.outputs()};
      }
    }
    return is_one_of(kTransposedTypes, config_.type);
  }

  std::pair<std::string, Trained> find_trained(bool (*is_it)(std::string_view)) const {
    for (const auto& [name, trained] : trained_) {
      if (is_it(name)) {
        return {name, trained};
      }
    }
    return {};
  }

  // Embedding and head that are one tensor in the base, where the adapter changes either.
  Status settle_tie() {
    const auto [head_name, head] = find_trained(is_head);
    const auto [embedding_name, table] = find_trained(is_embedding);
    const std::optional<std::size_t> shared = embedding();
    const auto own = std::find_if(by_name_.begin(), by_name_.end(),
                                  [](const auto& entry) { return is_head(entry.first); });
    const bool stored = own != by_name_.end();  // a second time, beside the embedding
    // Without an embedding it is reported with what finds no place.
    if ((!head && !table) || !shared || !config_.tied.value_or(!stored)) {
      return Unit{};
    }
    trained_.erase(head_name);
    trained_.erase(embedding_name);
    if (adapter_.config.shares_tied || are_equal_copies(head, table)) {
      plan_.tied = "shared";
      YETO_TRY(change(*shared, table ? table : head));
    } else if (rules_.tied == TiedRule::kRefuse) {
      return fail(ErrorCode::kConflict,
                  "the base model ties its embedding and LM head, but the adapter changes only one "
                  "of them or changes them differently",
                  base_.path().string(), "remove --tied refuse to untie them in the merged model");
    } else if (rules_.tied == TiedRule::kBoth) {
      plan_.tied = "both";
      YETO_TRY(check_both(head, table));
      YETO_TRY(change(*shared, table));
      YETO_TRY(change(*shared, head));
    } else {
      plan_.tied = "untie";
      if (!stored) {
        plan_.tensors.push_back(plan_.tensors[*shared]);
        plan_.tensors.back().info.name = head ? head_name : "lm_head.weight";
      }
      YETO_TRY(change(*shared, table));
      return change(stored ? own->second : plan_.tensors.size() - 1, head);
    }
    if (stored) {
      plan_.tensors[own->second] = plan_.tensors[*shared];
      plan_.tensors[own->second].info.name = own->first;
    }
    return Unit{};
  }

  static bool are_equal_copies(const Trained& head, const Trained& embedding) {
    return head.copy != nullptr && embedding.copy != nullptr && !head.factors &&
           !embedding.factors &&
           std::ranges::equal(head.copy->values.bytes(), embedding.copy->values.bytes());
  }

  Status check_both(const Trained& head, const Trained& table) const {
    const auto is_sum = [](const Trained& one) {
      return one.factors != nullptr && one.copy == nullptr && !one.factors->magnitude;
    };
    if (is_sum(head) && is_sum(table)) {
      return Unit{};
    }
    return fail(
        ErrorCode::kConflict,
        head && table
            ? "--tied both: the updates to the embedding and the LM head cannot be added together"
            : strf("--tied both: only the {} was trained", head ? "head" : "embedding"),
        base_.path().string(), "use --tied untie, which keeps what was trained");
  }

  Status place_all() {
    std::vector<std::string> homeless;
    std::set<std::size_t> taken;
    for (const auto& [name, trained] : trained_) {
      const std::optional<std::size_t> home = home_of(name);
      if (!home || !taken.insert(*home).second) {
        homeless.push_back(name);
        continue;
      }
      YETO_TRY(change(*home, trained));
    }
    if (homeless.empty()) {
      return Unit{};
    }
    std::string names;
    for (std::size_t i = 0; i < std::min(homeless.size(), kListed); ++i) {
      names += (i == 0 ? "" : ", ") + homeless[i];
    }
    return fail(ErrorCode::kModel,
                strf("{} tensors that the adapter changes are not in the base model: {}{}",
                     homeless.size(), names, homeless.size() > kListed ? ", …" : ""),
                base_.path().string(), other_base_hint());
  }

  std::string other_base_hint() const {
    return adapter_.config.base.empty()
               ? "pass the model that it was trained on with --base PATH"
               : strf("it was trained on {}; pass that model with --base PATH",
                      adapter_.config.base);
  }

  Status change(std::size_t place, const Trained& trained) {
    MergedTensor& tensor = plan_.tensors[place];
    if (!trained) {
      return Unit{};
    }
    tensor.before = tensor.before ? tensor.before : tensor.source;
    if (trained.copy != nullptr) {
      YETO_TRY(replace(tensor, *trained.copy));
    }
    if (trained.factors != nullptr) {
      YETO_ASSIGN(const bool transposed, orientation(tensor.info, *trained.factors));
      tensor.changes.push_back({trained.factors, transposed});
    }
    if (!is_weight_dtype(tensor.before->info->dtype)) {
      return misfit(tensor.info,
                    strf("the base model stores this tensor as {}, which cannot be merged into",
                         dtype_name(tensor.before->info->dtype)));
    }
    return Unit{};
  }

  // Embedding and head may have got rows for new tokens.
  Status replace(MergedTensor& tensor, const FullCopy& copy) const {
    const std::vector<std::uint64_t>& shape = copy.values.info->shape;
    std::vector<std::uint64_t> rest = tensor.info.shape;
    if (is_head(tensor.info.name) || is_embedding(tensor.info.name)) {
      rest[0] = shape[0];
    }
    if (rest != shape) {
      return misfit(tensor.info, "the adapter's copy of this tensor has a different shape");
    }
    tensor.info.shape = shape;
    tensor.source = copy.values;
    return Unit{};
  }

  Result<bool> orientation(const TensorInfo& info, const LoraFactors& factors) const {
    const bool expert = factors.module.find(".experts") != std::string::npos;
    if (info.shape.size() != 2) {
      return misfit(info, expert ? "LoRA on fused expert tensors cannot be merged"
                                 : "only linear layers and embeddings can be merged");
    }
    if (expert && factors.magnitude) {
      return misfit(info, "DoRA on experts cannot be merged");
    }
    const bool plain = info.shape == std::vector{factors.outputs(), factors.inputs()};
    const bool transposed = info.shape == std::vector{factors.inputs(), factors.outputs()};
    if (!transposed && (!plain || factors.embedding)) {
      return misfit(
          info, strf("the base weight has shape {} × {}, but the adapter was trained on {} × {}",
                     info.shape[0], info.shape[1], factors.outputs(), factors.inputs()));
    }
    return factors.embedding || !plain || (transposed && transposed_layers_ && !is_head(info.name));
  }

  tl::unexpected<Error> misfit(const TensorInfo& info, std::string what) const {
    return fail(ErrorCode::kModel, std::move(what),
                strf("{}, tensor {}", base_.path().string(), info.name), other_base_hint());
  }

  Status check_vocabulary() {
    std::set<std::uint64_t> before;
    std::set<std::uint64_t> now;
    const auto add_rows = [](const TensorInfo& info, std::set<std::uint64_t>& rows) {
      if (is_embedding(info.name) || is_head(info.name)) {
        rows.insert(info.shape[0]);
      }
    };
    std::ranges::for_each(base_.tensors(), [&](const auto& one) { add_rows(*one.info, before); });
    std::ranges::for_each(plan_.tensors, [&](const auto& one) { add_rows(one.info, now); });
    if (now.size() > 1 && now != before) {
      return fail(ErrorCode::kModel,
                  strf("the embedding and the LM head of the merged model would have different "
                       "sizes: {} and {} rows",
                       *now.begin(), *now.rbegin()),
                  base_.path().string(),
                  "when you add tokens, train and save both the embedding and the LM head");
    }
    if (now != before) {
      plan_.vocabulary = *now.begin();
    }
    return Unit{};
  }

  // What the learner packs: linear layers of blocks. Fused experts are none.
  static bool was_packed(const TensorInfo& info) {
    const std::string_view leaf = leaf_of(info.name);
    return info.shape.size() == 2 && info.name.ends_with(kWeight) && is_weight_dtype(info.dtype) &&
           !is_one_of(kHeads, leaf) && !is_one_of(kRouters, leaf) &&
           !is_one_of(kEmbeddings, leaf) && leaf.find("embed") == leaf.npos &&
           info.name.find(".experts.") == std::string::npos;
  }

  const weights::ModelFolder& base_;
  const ModelConfig& config_;
  const PeftAdapter& adapter_;
  const MergeRules& rules_;
  MergePlan plan_;
  std::map<std::string, std::size_t, std::less<>> by_name_;
  std::map<std::string, Trained> trained_;
  bool transposed_layers_ = false;
};

}  // namespace

Result<MergePlan> plan_merge(const weights::ModelFolder& base, const ModelConfig& config,
                             const PeftAdapter& adapter, const MergeRules& rules) {
  return Planner(base, config, adapter, rules).make();
}

}  // namespace yeto::adapter
