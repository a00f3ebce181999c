// SPDX-License-Identifier: Apache-2.0
#include "yeto/lineage/recipe.h"

#include <optional>

#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"

namespace yeto::lineage {
namespace {

using Json = nlohmann::json;

constexpr std::string_view kModel = "the trained values belong to that model";
constexpr std::string_view kForm = "the trained tensors would be others";
constexpr std::string_view kRows = "the rows and their order would be others";
constexpr std::string_view kTargets = "other tokens would be trained";
constexpr std::string_view kPace = "optimizer and learning rate go on where they stopped";
constexpr std::string_view kLength = "the learning rate follows the length of the run";
constexpr std::string_view kMerges = "the merges go on as they began";
constexpr std::string_view kFree = "";

struct Rule {
  std::string_view field;
  std::string_view reason;
  bool found = false;  // by looking, not by a flag: compared only where both sides tell it
};
constexpr Rule kRules[] = {
    {"base", kModel, true},
    {"tokenizer", kModel, true},
    {"tokenizer_sha256", kModel, true},
    {"template_sha256", kTargets, true},
    {"template_arg", kTargets},
    {"tuning", kForm},
    {"base_quantization", kForm},
    {"nf4_double", kForm},
    {"lora_r", kForm},
    {"lora_alpha", kForm},
    {"lora_dropout", kPace},
    {"lora_targets", kForm},
    {"targets", kForm, true},
    {"rslora", kForm},
    {"dora", kForm},
    {"train_modules", kForm},
    {"untie", kForm},
    {"data", kRows, true},
    {"data_format", kRows},
    {"max_rows", kRows},
    {"epoch_rows", kRows},
    {"mixture", kRows, true},
    {"dedup", kRows},
    {"val_rows", kRows},
    {"val_fraction", kRows},
    {"val_seed", kRows},
    {"seed", kRows},
    {"train_on", kTargets},
    {"reasoning", kTargets},
    {"train_reasoning", kTargets},
    {"train_tool_calls", kTargets},
    {"seq_len", kRows},
    {"overlong", kRows},
    {"packing", kRows},
    {"pack_lookahead", kRows},
    {"grad_accum", kPace},
    {"batch_tokens", kPace},
    {"optimizer", kPace},
    {"inner_lr", kPace},
    {"weight_decay", kPace},
    {"betas", kPace},
    {"clip", kPace},
    {"schedule", kPace},
    {"warmup", kPace},
    {"min_lr_ratio", kPace},
    {"decay_share", kPace},
    {"epochs", kLength},
    {"tokens", kLength},
    {"local_steps", kLength},
    {"total_steps", kLength},
    {"fragments", kMerges},
    {"fragment_pattern", kMerges},
    {"matrix_merge", kMerges},
    {"sync_interval_steps", kMerges},
    {"outer", kMerges},
    {"outer_lr", kMerges},
    {"outer_momentum", kMerges},
    {"merge_alpha", kMerges},
    {"delta_reference", kMerges},
    {"correction", kMerges},
    {"weights", kMerges},
    {"wire_dtype", kMerges},
    {"push_dtype", kMerges},
    {"bcast_dtype", kMerges},
    {"max_lag", kMerges},
    {"lockstep", kMerges},
    {"micro_batch_size", kFree},
    {"gradient_checkpointing", kFree},
    {"attention_backend", kFree},
    {"kernel_backend", kFree},
    {"dtype", kFree},
    {"device", kFree},
    {"seats", kFree},
    {"torch", kFree, true},
    {"transformers", kFree, true},
    {"tokenizers", kFree, true},
};

std::string text_of(const Json& value) {
  return value.dump(-1, ' ', false, Json::error_handler_t::replace);
}

// A text without its quotes.
std::string shown(const artifact::Json& value) {
  const Json json = Json::parse(value.text, nullptr, false);
  return json.is_string() ? json.get<std::string>() : value.text;
}

// Nothing if the recipe does not tell the field.
std::optional<Json> value_of(const Recipe& recipe, const Rule& rule) {
  const auto found = recipe.fields.find(std::string(rule.field));
  if (found == recipe.fields.end()) {
    return recipe.whole && !rule.found ? std::optional(Json(nullptr)) : std::nullopt;
  }
  Json value = Json::parse(found->second.text, nullptr, false);
  return value.is_discarded() ? Json(nullptr) : value;
}

}  // namespace

Result<Recipe> recipe_from_json(std::string_view text, bool whole) {
  const Json json = Json::parse(text, nullptr, false);
  if (!json.is_object()) {
    return fail(ErrorCode::kDamaged, "a recipe that is no JSON object");
  }
  Recipe out{{}, whole};
  for (const auto& [field, value] : json.items()) {
    out.fields[field].text = text_of(value);
  }
  return out;
}

std::string Change::text() const {
  return strf("{}: {} → {}{}", field, shown(before), shown(after),
              reason.empty() ? "" : strf(" ({})", reason));
}

std::vector<Change> compare_recipes(const Recipe& before, const Recipe& now) {
  std::vector<Change> out;
  for (const Rule& rule : kRules) {
    const std::optional<Json> old = value_of(before, rule);
    const std::optional<Json> fresh = value_of(now, rule);
    if (old && fresh && *old != *fresh) {
      out.push_back(
          {std::string(rule.field), {text_of(*old)}, {text_of(*fresh)}, std::string(rule.reason)});
    }
  }
  return out;
}

}  // namespace yeto::lineage
