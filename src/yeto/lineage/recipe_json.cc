// SPDX-License-Identifier: Apache-2.0
#include "yeto/lineage/recipe.h"

#include <algorithm>
#include <map>
#include <optional>
#include <set>

#include "yeto/artifact/private_text.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/shell.h"
#include "yeto/base/words.h"
#include "yeto/config/conditions.h"

namespace yeto::lineage {
namespace {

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
      return "it changes the optimizer's steps";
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
                           {"algorithm", reason_of(Affects::kOptimization)},
                           {"torch", ""},
                           {"transformers", ""},
                           {"tokenizers", ""}};
  for (const config::FlagSpec& flag : config::flag_table()) {
    if (flag.name == "training-mode") {
      out.push_back({flag.field(), "a run keeps its training mode", &flag});
    } else if (flag.affects != Affects::kNothing) {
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

// How a message names a digest, and what to pass to get the recorded one.
struct DigestWords {
  std::string_view field;
  std::string_view name;
  std::string_view remedy;
};
constexpr std::string_view kSameModel = "pass the --model that the parent was trained on";
constexpr DigestWords kDigestWords[] = {
    {"base", "the digest of --model", kSameModel},
    {"tokenizer", "the tokenizer of --model", kSameModel},
    {"tokenizer_sha256", "the tokenizer files of --model", kSameModel},
    {"template_sha256", "the chat template", "pass the parent's --chat-template"},
    {"targets", "the modules that --lora-targets selects", "pass the parent's --lora-targets"},
    {"data", "the tokenized rows of --data", "pass the parent's --data and data flags"},
    {"mixture", "the mixture of --data", "pass the parent's --data weights and --epoch-rows"},
    {"algorithm", "the digest of the RL algorithm", "pass the parent's --rl-algorithm and spec"},
};

const DigestWords* words_for(std::string_view field) {
  const auto* const found = std::ranges::find(kDigestWords, field, &DigestWords::field);
  return found == std::end(kDigestWords) ? nullptr : found;
}

const config::FlagSpec* flag_for(std::string_view field) {
  for (const Rule& rule : recipe_rules()) {
    if (rule.field == field) {
      return rule.flag;
    }
  }
  return nullptr;
}

// A recorded value as it is typed after its flag, which may be null; empty if there is none.
std::string as_typed(const config::FlagSpec* flag, const Json& value) {
  if (value.is_null()) {
    return "";
  }
  if (value.is_array()) {
    const std::string separator = flag != nullptr && flag->repeats ? " " : ",";
    std::string out;
    for (const Json& one : value) {
      out += (out.empty() ? "" : separator) +
             (one.is_string() ? one.get<std::string>() : canonical_json(one));
    }
    return out;
  }
  if (flag != nullptr && flag->type == config::FlagType::kPercent && value.is_number()) {
    return strf("{:.12g}", 100 * value.get<double>());
  }
  if (flag != nullptr && flag->type == config::FlagType::kChoice && value.is_boolean()) {
    return value.get<bool>() ? "on" : "off";
  }
  if (value.is_string()) {
    const std::string text = value.get<std::string>();
    return artifact::kept_text(text).value_or(strf("(the text with the digest {})", text));
  }
  return canonical_json(value);
}

// Empty if the recipe does not have the field.
std::string typed_field(const Recipe& recipe, const std::string& field) {
  const auto found = recipe.fields.find(field);
  return found == recipe.fields.end() ? "" : as_typed(nullptr, try_parse_json(found->second.text));
}

// The field as a manifest records it.
Json public_field(const Recipe& recipe, const std::string& field) {
  const auto found = recipe.fields.find(field);
  return found == recipe.fields.end()
             ? Json()
             : try_parse_json(artifact::public_value(field, found->second).text);
}

// Whether the recipe rules out a condition of the form "flag=value", so the flag does nothing.
bool has_no_effect(const config::FlagSpec& flag, const Recipe& recipe) {
  std::vector<std::string> condition = split(flag.only_with, '=');
  if (condition.size() != 2 || flag.only_with.find_first_of(" |!") != std::string_view::npos) {
    return false;
  }
  std::ranges::replace(condition[0], '-', '_');
  const std::string value = typed_field(recipe, condition[0]);
  return !value.empty() && value != condition[1];
}

// A later value of a variable wins, so order matters only between values of one name.
Json sorted_by_name(const Json& assignments) {
  std::multimap<std::string, Json> by_name;
  for (const Json& one : assignments) {
    by_name.emplace(split(canonical_json(one), '=').front(), one);
  }
  Json out = Json::array();
  for (const auto& [name, one] : by_name) {
    out.push_back(one);
  }
  return out;
}

// Whether two values that are written differently lead to the same training.
bool mean_the_same(const Rule& rule, const Recipe& before, const Recipe& now) {
  const std::string old = typed_field(before, rule.field);
  const std::string fresh = typed_field(now, rule.field);
  if (rule.flag != nullptr && has_no_effect(*rule.flag, before) && has_no_effect(*rule.flag, now)) {
    return true;
  }
  if (public_field(before, rule.field) == public_field(now, rule.field)) {
    return true;
  }
  if (rule.field == "lora_targets") {
    // "targets" holds the modules that the flag selected, where a model was at hand.
    const std::string selected = typed_field(before, "targets");
    return same_modules(old, fresh) ||
           (!selected.empty() &&
            (same_modules(selected, fresh) || same_modules(selected, typed_field(now, "targets"))));
  }
  if (rule.field == "island_backend") {
    // The built-in backends share their tensors and their snapshot format.
    const auto is_built_in = [](const std::string& name) {
      return name.empty() || name == "torch" || name == "mlx" || name == "megatron";
    };
    return is_built_in(old) && is_built_in(fresh);
  }
  if (rule.field == "wire_dtype" && typed_field(before, "exchange") == "gradients") {
    return true;  // The codec of gradients follows the links, which may be others now.
  }
  return (rule.field == "train_modules" || rule.field == "targets") && same_modules(old, fresh);
}

// Nothing if the recipe does not tell the field.
std::optional<Json> value_of(const Recipe& recipe, const Rule& rule) {
  const auto found = recipe.fields.find(rule.field);
  if (found == recipe.fields.end()) {
    if (rule.field == "training_mode" && (recipe.whole || !recipe.fields.empty())) {
      return Json("sft");  // SFT does not record its mode.
    }
    return recipe.whole && rule.flag != nullptr ? std::optional(Json(nullptr)) : std::nullopt;
  }
  Json value = try_parse_json(found->second.text);
  if (rule.field == "template_arg" && value.is_array()) {
    return sorted_by_name(value);
  }
  return value.is_discarded() ? Json(nullptr) : value;
}

}  // namespace

Result<Recipe> recipe_from_json(std::string_view text, bool whole) {
  const Json json = try_parse_json(text);
  if (!json.is_object()) {
    return fail(ErrorCode::kDamaged, "the recipe is not a JSON object");
  }
  Recipe out{{}, whole};
  for (const auto& [field, value] : json.items()) {
    out.fields[field].text = canonical_json(value);
  }
  return out;
}

bool same_modules(std::string_view a, std::string_view b) {
  const auto names = [](std::string_view text) {
    const std::vector<std::string> all = split(text, ',');
    return std::set<std::string>(all.begin(), all.end());
  };
  return a.starts_with("re:") ? a == b : names(a) == names(b);
}

std::string Change::flag() const {
  const config::FlagSpec* const spec = flag_for(field);
  return spec == nullptr ? "" : strf("--{}", spec->name);
}

std::string Change::text() const {
  const config::FlagSpec* const spec = flag_for(field);
  const auto shown = [&](const artifact::JsonText& value) {
    const std::string typed = as_typed(spec, try_parse_json(value.text));
    return typed.empty() ? "not set" : typed;
  };
  const DigestWords* const words = words_for(field);
  const std::string name = words != nullptr  ? std::string(words->name)
                           : spec != nullptr ? flag()
                                             : field;
  return strf("{}: {} → {}{}", name, shown(before), shown(after),
              reason.empty() ? "" : strf(" ({})", reason));
}

std::string Change::remedy() const {
  const config::FlagSpec* const spec = flag_for(field);
  if (spec == nullptr) {
    const DigestWords* const words = words_for(field);
    return words == nullptr ? "use the parent's value" : std::string(words->remedy);
  }
  const Json old = try_parse_json(before.text);
  const bool is_switch = spec->type == config::FlagType::kBool;
  if (as_typed(spec, old).empty() || (is_switch && old == false)) {
    return "remove " + flag();
  }
  std::string out = "pass";
  for (const Json& one : spec->repeats&& old.is_array() ? old : Json::array({old})) {
    out += " " + flag() + (is_switch ? "" : " " + shell_quote(as_typed(spec, one)));
  }
  return out;
}

std::vector<Change> compare_recipes(const Recipe& before, const Recipe& now) {
  std::vector<Change> out;
  const auto kind = [](const Recipe& of) {
    return config::kind_of(typed_field(of, "training_mode"), typed_field(of, "model_kind"));
  };
  const config::JobKind old_kind = kind(before), new_kind = kind(now);
  for (const Rule& rule : recipe_rules()) {
    if (rule.flag != nullptr && !rule.flag->selects_kind() &&
        (rule.flag->is_foreign_to(old_kind) || rule.flag->is_foreign_to(new_kind))) {
      continue;  // It has no effect, or the change of the kind implies it.
    }
    const std::optional<Json> old = value_of(before, rule);
    const std::optional<Json> fresh = value_of(now, rule);
    if (!old || !fresh || *old == *fresh || mean_the_same(rule, before, now)) {
      continue;
    }
    // A recipe that was written before a flag existed had its default.
    const bool predates = !before.fields.empty() && !before.fields.contains(rule.field);
    if (!predates || rule.flag == nullptr || !is_learner_default(*rule.flag, *fresh)) {
      out.push_back(
          {rule.field, {canonical_json(*old)}, {canonical_json(*fresh)}, std::string(rule.reason)});
    }
  }
  return out;
}

}  // namespace yeto::lineage
