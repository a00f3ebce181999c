// SPDX-License-Identifier: Apache-2.0
#include "yeto/adapter/merge_plan.h"

#include <algorithm>
#include <array>
#include <map>
#include <set>

#include "yeto/adapter/expert_plan.h"
#include "yeto/base/format.h"
#include "yeto/model/families.h"
#include "yeto/model/tensor_names.h"
#include "yeto/tensor/values.h"

namespace yeto::adapter {
namespace {

using weights::TensorInfo;
using weights::TensorRef;

constexpr std::string_view kWeight = ".weight";
constexpr std::size_t kListed = 10;
constexpr const char* kSaveRowsHint =
    "after adding tokens, save the adapter with save_embedding_layers=True and with each of "
    "embed_tokens and lm_head in target_modules or modules_to_save; or pass the resized model "
    "with --base PATH";

bool is_zero(const TensorRef& tensor) {
  const ByteView bytes = tensor.bytes();
  std::vector<float> values(bytes.size() / dtype_bytes(tensor.info->dtype));
  decode_values(tensor.info->dtype, bytes, values);
  return std::all_of(values.begin(), values.end(), [](float value) { return value == 0.0F; });
}

bool is_idle(const LoraFactors& factors) { return is_zero(factors.b) || is_zero(factors.a); }

// What the adapter does to one tensor.
struct Trained {
  const LoraFactors* factors = nullptr;
  const FullCopy* copy = nullptr;
  const TokenRows* rows = nullptr;
  explicit operator bool() const {
    return factors != nullptr || copy != nullptr || rows != nullptr;
  }
};

class Planner {
 public:
  Planner(const weights::ModelFolder& base, const ModelConfig& config, const PeftAdapter& adapter,
          const MergeRules& rules)
      : base_(base), config_(config), adapter_(adapter), rules_(rules) {}

  Result<MergePlan> make() {
    for (const TensorRef& tensor : base_.tensors()) {
      by_name_.emplace(tensor.info->name, plan_.tensors.size());
      by_canonical_.emplace(canonical(tensor.info->name), plan_.tensors.size());
      plan_.tensors.push_back({*tensor.info, tensor, {}, nullptr, {}, {}});
    }
    YETO_TRY(collect());
    YETO_TRY(check_does_something());
    transposed_layers_ = layers_are_transposed();
    YETO_TRY(settle_tie());
    YETO_TRY(place_all());
    YETO_TRY(place_experts(adapter_, config_, [&](const std::string& name) {
      const std::optional<std::size_t> home = home_of(name);
      return home ? &plan_.tensors[*home] : nullptr;
    }));
    YETO_TRY(check_vocabulary());
    for (MergedTensor& tensor : plan_.tensors) {
      if (rules_.nf4 && tensor.info.shape.size() == 2 && is_weight_dtype(tensor.info.dtype) &&
          model::is_quantized_in_training(canonical(tensor.info.name), !tensor.changes.empty())) {
        tensor.nf4 = rules_.nf4;
      }
      if (rules_.nf4 && rules_.nf4_experts) {
        YETO_TRY(quantize_experts(config_, *rules_.nf4, tensor));
      }
      if (rules_.dtype && is_weight_dtype(tensor.info.dtype)) {
        tensor.info.dtype = *rules_.dtype;
      }
      if (tensor.before) {
        ++(tensor.changes.empty() ? plan_.replaced : plan_.merged);
      }
    }
    return std::move(plan_);
  }

 private:
  std::string canonical(std::string_view name) const {
    return model::canonical_name(config_.type, name);
  }

  // By the tensor's name in the trained model. A copy of the base's own values takes their place at
  // once: it is saved where rows for new tokens were added.
  Status collect() {
    for (const FullCopy& copy : adapter_.copies) {
      if (!copy.of_base) {
        trained_[copy.tensor].copy = &copy;
        continue;
      }
      const std::optional<std::size_t> home = home_of(copy.tensor);
      const std::optional<std::size_t> place =
          home || !model::is_head(canonical(copy.tensor)) ? home : find_stored(model::is_embedding);
      if (place) {
        plan_.tensors[*place].before = plan_.tensors[*place].source;
        YETO_TRY(replace(plan_.tensors[*place], copy));
      }
    }
    for (const LoraFactors& factors : adapter_.factors) {
      const std::string name = factors.module + std::string(kWeight);
      // Text never reaches the adapters of a tower, so it is no loss if its names are not known.
      const bool is_unused =
          !home_of(name) && model::is_outside_text_model(canonical(name)) && is_idle(factors);
      if (!is_unused && factors.parameter.empty()) {
        trained_[name].factors = &factors;
      }
    }
    for (const TokenRows& rows : adapter_.token_rows) {
      trained_[rows.tensor].rows = &rows;
    }
    return Unit{};
  }

  std::optional<std::size_t> find_stored(bool (*is_it)(std::string_view)) const {
    const auto found =
        std::ranges::find_if(by_canonical_, [&](const auto& entry) { return is_it(entry.first); });
    return found == by_canonical_.end() ? std::nullopt : std::optional(found->second);
  }

  Status check_does_something() const {
    const bool idle = std::all_of(
        adapter_.factors.begin(), adapter_.factors.end(),
        [](const LoraFactors& factors) { return !factors.magnitude && is_idle(factors); });
    const bool copies = std::any_of(adapter_.copies.begin(), adapter_.copies.end(),
                                    [](const FullCopy& copy) { return !copy.of_base; });
    if (!copies && adapter_.token_rows.empty() && idle && !rules_.allow_unchanged) {
      return fail(ErrorCode::kModel,
                  adapter_.factors.empty() ? "the adapter has no tensors"
                                           : "the adapter changes nothing: every B·A is zero",
                  "", "check that it was trained: look at the run's learning rate and loss");
    }
    return Unit{};
  }

  // The place in plan_.tensors, or none.
  std::optional<std::size_t> home_of(const std::string& name) const {
    if (const auto found = by_name_.find(name); found != by_name_.end()) {
      return found->second;
    }
    if (const std::string key = canonical(name); by_canonical_.count(key) == 1) {
      return by_canonical_.find(key)->second;
    }
    // The files may be those of the model without its head, whose names lack the first part.
    for (const std::string& other : {name.substr(name.find('.') + 1), "model." + name}) {
      if (const auto found = by_name_.find(other); found != by_name_.end()) {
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
      if (home && !factors.embedding && !model::is_head(canonical(name)) &&
          factors.inputs() != factors.outputs()) {
        const std::vector<std::uint64_t>& shape = plan_.tensors[*home].info.shape;
        return shape == std::vector{factors.inputs(), factors.outputs()};
      }
    }
    return model::has_trait(config_.type, model::kTransposed);
  }

  std::pair<std::string, Trained> find_trained(bool (*is_it)(std::string_view)) const {
    for (const auto& [name, trained] : trained_) {
      if (is_it(canonical(name))) {
        return {name, trained};
      }
    }
    return {};
  }

  // Embedding and head that are one tensor in the base, where the adapter changes either.
  Status settle_tie() {
    const auto [head_name, head] = find_trained(model::is_head);
    const auto [embedding_name, table] = find_trained(model::is_embedding);
    const std::optional<std::size_t> shared = find_stored(model::is_embedding);
    const std::optional<std::size_t> own = find_stored(model::is_head);  // beside the embedding
    // Without an embedding it is reported with what finds no place.
    if ((!head && !table) || !shared || !config_.tied.value_or(!own)) {
      return Unit{};
    }
    trained_.erase(head_name);
    trained_.erase(embedding_name);
    if (were_trained_as_one(head, table)) {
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
      const std::size_t place = own.value_or(plan_.tensors.size());
      if (!own) {
        plan_.tensors.push_back(plan_.tensors[*shared]);
        plan_.tensors.back().info.name = stored_head_name(*shared, head_name);
      } else if (plan_.tensors[place].info.shape != plan_.tensors[*shared].info.shape) {
        copy_tensor(*shared, place);  // Only the embedding was saved with its new rows.
      }
      YETO_TRY(change(*shared, table));
      return change(place, head);
    }
    if (own) {
      copy_tensor(*shared, *own);
    }
    return Unit{};
  }

  void copy_tensor(std::size_t from, std::size_t to) {
    std::string name = std::move(plan_.tensors[to].info.name);
    plan_.tensors[to] = plan_.tensors[from];
    plan_.tensors[to].info.name = std::move(name);
  }

  // Files that keep the whole text model under "language_model" have the head there too.
  std::string stored_head_name(std::size_t embedding, const std::string& trained_name) const {
    const std::string prefix = "language_model.";
    if (plan_.tensors[embedding].info.name.starts_with(prefix)) {
      return prefix + "lm_head.weight";
    }
    return trained_name.empty() || trained_name.starts_with(prefix) ? "lm_head.weight"
                                                                    : trained_name;
  }

  bool were_trained_as_one(const Trained& head, const Trained& table) const {
    const auto equal = [](const auto* a, const auto* b) {
      return a != nullptr && b != nullptr &&
             std::ranges::equal(a->values.bytes(), b->values.bytes());
    };
    if (table.rows != nullptr || head.rows != nullptr) {
      // PEFT gives the head the embedding's trainable tokens, unless it has others of its own.
      return table.rows != nullptr &&
             (!head || (equal(head.rows, table.rows) && head.rows->indices == table.rows->indices));
    }
    return adapter_.config.shares_tied ||
           (equal(head.copy, table.copy) && head.factors == nullptr && table.factors == nullptr);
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
    if (trained.rows != nullptr) {
      YETO_TRY(replace_rows(tensor, *trained.rows));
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
    if (!rest.empty() && model::has_row_per_token(canonical(tensor.info.name))) {
      rest[0] = shape[0];
    }
    if (rest != shape) {
      return misfit(tensor.info, "the adapter's copy of this tensor has a different shape");
    }
    tensor.info.shape = shape;
    tensor.source = copy.values;
    return Unit{};
  }

  // If the resized tensor was not saved, every new row must be a trained one.
  Status replace_rows(MergedTensor& tensor, const TokenRows& rows) const {
    std::vector<std::uint64_t>& shape = tensor.info.shape;
    if (shape.size() != 2 || shape[1] != rows.values.info->shape[1]) {
      return misfit(tensor.info, "the adapter's rows for trainable tokens have a different width");
    }
    for (const std::uint64_t id : std::set(rows.indices.begin(), rows.indices.end())) {
      if (id > shape[0]) {
        return fail(ErrorCode::kModel,
                    strf("the adapter trains token {}, but neither it nor the base model has a "
                         "row for token {}",
                         id, shape[0]),
                    strf("{}, tensor {}", base_.path().string(), tensor.info.name), kSaveRowsHint);
      }
      shape[0] = std::max(shape[0], id + 1);
    }
    tensor.token_rows = &rows;
    return Unit{};
  }

  Result<bool> orientation(const TensorInfo& info, const LoraFactors& factors) const {
    const bool expert = factors.module.find(".experts") != std::string::npos;
    if (info.shape.size() != 2) {
      return misfit(info, "only linear layers, embeddings and fused experts can be merged");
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
    return factors.embedding || !plain ||
           (transposed && transposed_layers_ && !model::is_head(canonical(info.name)));
  }

  tl::unexpected<Error> misfit(const TensorInfo& info, std::string what) const {
    return fail(ErrorCode::kModel, std::move(what),
                strf("{}, tensor {}", base_.path().string(), info.name), other_base_hint());
  }

  Status check_vocabulary() {
    std::set<std::uint64_t> before;
    std::set<std::uint64_t> now;
    const auto add_rows = [&](const TensorInfo& info, std::set<std::uint64_t>& rows) {
      if (!info.shape.empty() && model::has_row_per_token(canonical(info.name))) {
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
                  base_.path().string(), kSaveRowsHint);
    }
    if (now != before) {
      plan_.vocabulary = *now.begin();
    }
    return Unit{};
  }

  const weights::ModelFolder& base_;
  const ModelConfig& config_;
  const PeftAdapter& adapter_;
  const MergeRules& rules_;
  MergePlan plan_;
  std::map<std::string, std::size_t, std::less<>> by_name_;
  std::multimap<std::string, std::size_t> by_canonical_;
  std::map<std::string, Trained> trained_;
  bool transposed_layers_ = false;
};

}  // namespace

Result<MergePlan> plan_merge(const weights::ModelFolder& base, const ModelConfig& config,
                             const PeftAdapter& adapter, const MergeRules& rules) {
  return Planner(base, config, adapter, rules).make();
}

}  // namespace yeto::adapter
