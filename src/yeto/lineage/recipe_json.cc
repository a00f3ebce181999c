// SPDX-License-Identifier: Apache-2.0
#include "yeto/lineage/recipe.h"

#include <optional>

#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/config/flags.h"

namespace yeto::lineage {
namespace {

using Json = nlohmann::json;

using config::Affects;

// Why a resumed run cannot change a value; empty if it can.
std::string_view reason_of(Affects affects) {
  switch (affects) {
    case Affects::kTensors:
      return "it changes which tensors are trained";
    case Affects::kOrder:
      return "it changes the rows or their order";
    case Affects::kTargets:
      return "it changes the loss mask";
    case Affects::kOptimization:
      return "the optimizer and learning rate resume from their saved state";
    case Affects::kLength:
      return "the learning rate schedule depends on the length of the run";
    case Affects::kMerges:
      return "the merge settings cannot change during a run";
    case Affects::kNothing:
    case Affects::kRounding:
      break;
  }
  return "";
}

struct Rule {
  std::string field;
  std::string_view reason;
  const config::FlagSpec* flag = nullptr;  // Null for a digest or a version.
};

std::vector<Rule> recipe_rules() {
  constexpr std::string_view kModel = "the trained weights belong to that model";
  std::vector<Rule> out = {{"base", kModel},
                           {"tokenizer", kModel},
                           {"tokenizer_sha256", kModel},
                           {"template_sha256", reason_of(Affects::kTargets)},
                           {"targets", reason_of(Affects::kTensors)},
                           {"data", reason_of(Affects::kOrder)},
                           {"mixture", reason_of(Affects::kOrder)},
                           {"torch", ""},
                           {"transformers", ""},
                           {"tokenizers", ""}};
  for (const config::FlagSpec& flag : config::flag_table()) {
    if (flag.affects != Affects::kNothing) {
      out.push_back({flag.field(), reason_of(flag.affects), &flag});
    }
  }
  return out;
}

// Whether `value` is how the learner records the default of the flag.
bool is_learner_default(const config::FlagSpec& flag, const Json& value) {
  if ((flag.verbs & config::kLearner) == 0) {
    return false;
  }
  if (value.is_boolean()) {
    return value == (flag.preset == "true");
  }
  const double unit = flag.type == config::FlagType::kPercent ? 100 : 1;
  const std::optional<double> number = number_of(flag.preset);
  return value.is_number() ? number && value == *number / unit : value == std::string(flag.preset);
}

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
  const auto found = recipe.fields.find(rule.field);
  if (found == recipe.fields.end()) {
    return recipe.whole && rule.flag != nullptr ? std::optional(Json(nullptr)) : std::nullopt;
  }
  Json value = Json::parse(found->second.text, nullptr, false);
  return value.is_discarded() ? Json(nullptr) : value;
}

}  // namespace

Result<Recipe> recipe_from_json(std::string_view text, bool whole) {
  const Json json = Json::parse(text, nullptr, false);
  if (!json.is_object()) {
    return fail(ErrorCode::kDamaged, "the recipe is not a JSON object");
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
  for (const Rule& rule : recipe_rules()) {
    const std::optional<Json> old = value_of(before, rule);
    const std::optional<Json> fresh = value_of(now, rule);
    if (!old || !fresh || *old == *fresh) {
      continue;
    }
    // A recipe that was written before a flag existed had its default.
    const bool predates = !before.fields.empty() && !before.fields.contains(rule.field);
    if (!predates || rule.flag == nullptr || !is_learner_default(*rule.flag, *fresh)) {
      out.push_back({rule.field, {text_of(*old)}, {text_of(*fresh)}, std::string(rule.reason)});
    }
  }
  return out;
}

}  // namespace yeto::lineage
