// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/rules.h"

#include <algorithm>
#include <cmath>
#include <optional>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/agents.h"
#include "yeto/config/peft_experts.h"
#include "yeto/config/shared_rules.h"

namespace yeto::config {
namespace {

constexpr std::string_view kModelFact = "model.";

// One alternative of a condition.
struct Comparison {
  explicit Comparison(std::string_view text) {
    const std::size_t at = std::min(text.find_first_of("!<=/"), text.size());
    const std::size_t end = std::min(text.find_first_not_of("!<=/", at), text.size());
    operation = text.substr(at, end - at);
    left = at == 0 ? text.substr(end) : text.substr(0, at);
    right = at == 0 ? "" : text.substr(end);
  }
  std::string subject() const { return left.substr(0, left.find_first_of("+*")); }

  std::string left, operation, right;
};

bool is_true(const std::string& value) {
  return !value.empty() && value != "false" && number_of(value).value_or(1) != 0;
}

bool equals_one_of(const std::string& value, const std::vector<std::string>& choices) {
  const std::optional<double> number = number_of(value);
  return std::ranges::any_of(choices, [&](const std::string& choice) {
    return choice == value || (number && number == number_of(choice));
  });
}

// Whether a list of targets has the up and the down projection of an MLP, under any usual name.
bool names_mlp(const std::string& targets) {
  const auto has = [&](const std::vector<std::string>& names) {
    return std::ranges::any_of(split(targets, ','), [&](const std::string& path) {
      return equals_one_of(path.substr(path.rfind('.') + 1), names) &&
             path.find("shared") == path.npos;
    });
  };
  return !targets.starts_with("re:") && has({"up_proj", "gate_up_proj", "w3"}) &&
         has({"down_proj", "w2"});
}

Facts derived_facts(const FlagValues& flags, const Facts& known) {
  const auto flag = [&](FlagName name) { return value_or_default(flags, name); };
  const auto truth = [](bool holds) { return holds ? "true" : "false"; };
  Facts out;
  out["@evaluates"] =
      truth(is_true(flag("eval-every")) &&
            (flags.has("val-data") || flags.has("val-rows") || flags.has("val-fraction")));
  out["@teacher-only"] = truth(flags.has("teacher") && !has_reward(flags));
  out["@ranks-min"] = flag("shard") == "fsdp" ? "2" : "1";
  if (const auto device = known.find("@device"); device != known.end()) {
    out["@engine"] = rollout_engine(flag("rollout-engine"), device->second);
  }
  const Setting* const engine = flags.find("rollout-engine");
  out["@engine-by-rule"] = truth(engine != nullptr && engine->origin == "rule");
  // Only the learner reads --rl-algorithm-spec, which can change both. `auto` expects no change.
  const bool is_ppo = flag("rl-algorithm") == "ppo";
  if (!flags.has("rl-algorithm-spec")) {
    out["@compares-responses"] = truth(!is_ppo && flag("rl-algorithm") != "reinforce_pp");
  }
  if (!flags.has("rl-algorithm-spec") || flag("rl-backend") == "auto") {
    out["@value-head"] = truth(is_ppo);
  }
  const PeftExperts by_peft = peft_experts(flags, known);
  out["@peft-experts"] = truth(by_peft.experts || by_peft.routers);
  out["@expert-rank-given"] = truth(number_of(flag("lora-expert-r")).value_or(0) > 0);
  if (const std::string targets = flag("lora-targets"); !targets.starts_with("re:")) {
    std::string& names = out["@lora-targets"];
    for (const std::string& path : split(targets, ',')) {
      names += (names.empty() ? "" : ",") + split(path, '.').back();
    }
  }
  return out;
}

class RuleReader {
 public:
  RuleReader(const FlagValues& flags, const Facts& facts, std::string_view trainer)
      : flags_(flags), facts_(facts), derived_(derived_facts(flags, facts)), trainer_(trainer) {}

  void check(const Rule& rule, std::vector<FlagError>& out) const {
    const auto applies = [&](const std::string& one) { return one.empty() || holds(one, false); };
    if (!std::ranges::all_of(split(rule.when, ' '), applies)) {
      return;
    }
    for (const std::string& condition : split(rule.needs, ' ')) {
      if (!holds(condition, true)) {
        out.push_back(error_of(rule, Comparison(split(condition, '|').front())));
      }
    }
  }

 private:
  std::optional<std::string> value(const std::string& name) const {
    if (!name.starts_with('@') && !name.starts_with(kModelFact)) {
      return number_of(name) ? name : value_or_default(flags_, FlagName::unchecked(name));
    }
    for (const Facts* facts : {&facts_, &derived_}) {
      if (const auto found = facts->find(name); found != facts->end()) {
        return found->second;
      }
    }
    return std::nullopt;
  }

  // NaN if a part of it is unknown.
  double sum_of_products(const std::string& text) const {
    double sum = 0;
    for (const std::string& term : split(text, '+')) {
      double product = 1;
      for (const std::string& factor : split(term, '*')) {
        product *= number_of(value(factor).value_or("")).value_or(std::nan(""));
      }
      sum += product;
    }
    return sum;
  }

  bool compare(const Comparison& one, bool if_unknown) const {
    if (one.operation == "<=" || one.operation == "/") {
      const double left = sum_of_products(one.left);
      const double right = sum_of_products(one.right);
      return std::isnan(left + right) ? if_unknown
             : one.operation == "/"   ? std::fmod(right, left) == 0
                                      : left <= right;
    }
    const std::optional<std::string> text = value(one.left);
    if (!text || one.right.empty()) {
      return text ? is_true(*text) == one.operation.empty() : if_unknown;
    }
    return std::ranges::all_of(split(*text, ','), [&](const std::string& item) {
      return equals_one_of(item, split(one.right, ',')) == (one.operation == "=");
    });
  }

  bool holds(const std::string& condition, bool if_unknown) const {
    return std::ranges::any_of(split(condition, '|'), [&](const std::string& alternative) {
      return compare(Comparison(alternative), if_unknown);
    });
  }

  std::string placeholder(const std::string& key, const Comparison& broken) const {
    if (key == "trainer") {
      return std::string(trainer_);
    }
    if (key == "name" || key == "flag") {
      const std::string name = broken.subject();
      const std::string text = " " + value(name).value_or("");
      if (name.starts_with(kModelFact)) {
        return name.substr(kModelFact.size()) + text;
      }
      return dashed(name) + (key == "flag" && !broken.right.empty() ? text : "");
    }
    const bool is_sum = key == "limit" || key.find_first_of("+*") != key.npos;
    return is_sum ? strf("{:.0f}", sum_of_products(key == "limit" ? broken.right : key))
                  : value(key).value_or("");
  }

  std::string fill(std::string_view text, const Comparison& broken) const {
    std::string out;
    for (const std::string& part : split(text, '}')) {
      const std::size_t open = part.find('{');
      out += part.substr(0, open);
      out += open == part.npos ? "" : placeholder(part.substr(open + 1), broken);
    }
    return out;
  }

  FlagError error_of(const Rule& rule, const Comparison& broken) const {
    std::string name = broken.subject();
    const std::string_view usual = name.starts_with(kModelFact)
                                       ? "{trainer} cannot train a model with {flag}"
                                       : "{trainer} does not support {flag}";
    name.erase(0, name.starts_with('@') ? 1 : 0);
    FlagError out =
        error_at(rule.code, flags_, FlagName::unchecked(name),
                 fill(rule.what.empty() ? usual : rule.what, broken), fill(rule.hint, broken));
    if (!flags_.given(FlagName::unchecked(name)) ||
        broken.right.empty()) {  // Free text may hold a secret.
      out.flag = flags_.given(FlagName::unchecked(name)) ? out.flag : "";
      out.value.clear();
      out.length = 0;
    }
    return out;
  }

  const FlagValues& flags_;
  const Facts& facts_;
  const Facts derived_;
  const std::string_view trainer_;
};

}  // namespace

std::span<const Rule> rule_table() {
  using enum ErrorCode;
  static constexpr Rule kRules[] = {
#define YETO_RULE(...) {__VA_ARGS__},
#include "yeto/config/capabilities.def"
#undef YETO_RULE
  };
  return kRules;
}

std::vector<FlagError> broken_rules(std::string_view groups, const FlagValues& flags,
                                    const Facts& facts, std::string_view trainer) {
  const RuleReader reader(flags, facts, trainer);
  const std::vector<std::string> wanted = split(groups, ' ');
  std::vector<FlagError> out;
  for (const Rule& rule : rule_table()) {
    if (std::ranges::find_first_of(wanted, split(rule.of, ' ')) != wanted.end()) {
      reader.check(rule, out);
    }
  }
  return out;
}

std::string value_or_default(const FlagValues& flags, FlagName name) {
  static const auto defaults = [] {
    std::map<std::string_view, std::string_view> out;
    for (const FlagSpec& spec : flag_table()) {
      if ((spec.verbs & kLaunch) != 0) {
        out.emplace(spec.name, spec.preset);
      }
    }
    return out;
  }();
  return flags.text(name, defaults.at(name));
}

int expert_rank(const FlagValues& flags) {
  const auto number = [&](FlagName name) { return number_of(value_or_default(flags, name)); };
  if (value_or_default(flags, "tuning") != "lora") {
    return 0;
  }
  if (const std::optional<double> given = number("lora-expert-r")) {
    return static_cast<int>(*given);
  }
  const auto rank = static_cast<int>(number("lora-r").value_or(0));
  const auto meets = [&](std::string_view needs) {
    std::vector<FlagError> obstacles;
    RuleReader(flags, {}, "").check({.of = "", .needs = needs}, obstacles);
    return obstacles.empty();
  };
  if (leaves_experts_to_peft(flags)) {
    return meets("!dora") ? rank : 0;
  }
  // In RL every version of such an adapter would be merged, which is slow and adds noise.
  const bool is_possible = meets("training-mode!=rl island-backend!=mlx !dora");
  const bool is_wanted =
      meets("lora-targets=auto,all-linear") || names_mlp(value_or_default(flags, "lora-targets"));
  // A token passes up to so many experts, whose ranks then add up to that of a dense layer.
  constexpr int kActiveExperts = 8;
  return is_possible && is_wanted ? std::max(1, rank / kActiveExperts) : 0;
}

std::string rollout_engine(std::string_view flag, std::string_view device) {
  return std::string(flag != "auto" ? flag : device == "cpu" ? "hf" : "sglang");
}

}  // namespace yeto::config
