// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/run_settings.h"

#include <algorithm>
#include <cctype>

#include "yeto/base/format.h"
#include "yeto/base/place.h"
#include "yeto/base/words.h"
#include "yeto/config/best_metric.h"
#include "yeto/config/conditions.h"
#include "yeto/config/secrets.h"

namespace yeto::fleet {
namespace {

// The recipe leaves these out, because a manifest describes them by their content.
constexpr const char* kInputFlags =
    "gpu model model-revision model-file branch-from base-tokenizer data val-data chat-template "
    "training-adapter diffusion-adapter rl-algorithm-spec rl-eval-* eval-steps "
    "load-best-model-at-end";
constexpr const char* kPrimaryFlags = "inner-lr batch-examples epochs";

bool describes_training(const config::FlagSpec& spec, const FlagValues& flags) {
  return (spec.verbs & config::kLaunch) != 0 && !spec.is_hidden &&
         (spec.in_recipe() || is_among(kInputFlags, spec.name)) &&
         (spec.selects_kind() || config::serves_best_metric(spec, flags) ||
          (spec.kinds & config::kind_of(flags).bit) != 0);
}

// No flag of `defaults` counts as given, before or after the call.
bool has_effect(const config::FlagSpec& spec, FlagValues& defaults) {
  if (spec.only_with.empty()) {
    return true;
  }
  const config::Setting* const own = defaults.find(spec.name);
  const std::optional<config::Setting> saved = own != nullptr ? std::optional(*own) : std::nullopt;
  defaults.set(spec.name, {saved && saved->text != "false" ? saved->text : "true", "", "argv"});
  const bool out = config::ineffective_flags(config::kLaunch, defaults).empty();
  saved ? defaults.set(spec.name, *saved) : defaults.forget(spec.name);
  return out;
}

std::string without_secrets(const config::FlagSpec& spec, std::string value) {
  if (Place(value).is_url()) {
    value = value.substr(0, value.find('?'));  // A query may be a signature.
  }
  const std::size_t equals = value.find('=');
  if (spec.value_name.find('=') != std::string_view::npos && equals != value.npos) {
    const bool nests = value.find_first_of("{[", equals) != value.npos;
    std::string words = value;  // A key inside JSON can name a secret too.
    std::ranges::replace_if(words, [](unsigned char c) { return std::isalnum(c) == 0; }, '-');
    const bool is_secret = config::looks_secret(value) || (nests && config::looks_secret(words));
    return is_secret ? value.substr(0, equals) + "=***" : value;
  }
  return config::looks_secret("value=" + value) ? "***" : value;
}

std::string setting_value(const config::FlagSpec& spec, const FlagValues& flags) {
  // Without --load-best-model-at-end, the scores decide.
  const bool is_switch =
      spec.type == config::FlagType::kBool && spec.name != "load-best-model-at-end";
  const std::string_view unset = is_switch ? "false" : "";
  const std::string text = flags.text(spec.name, spec.selects_kind() ? spec.preset : unset);
  const bool is_real =
      spec.type == config::FlagType::kFloat || spec.type == config::FlagType::kFloatOr;
  if (const std::optional<double> number = number_of(text); number && is_real) {
    return strf("{}", *number);  // 1e-3 and 0.001 are the same.
  }
  std::vector<std::string> values = spec.repeats ? flags.list(spec.name) : std::vector{text};
  for (std::string& value : values) {
    value = without_secrets(spec, value);
  }
  return joined(values);
}

}  // namespace

std::vector<RunSetting> settings_of(const RunRecord& record) {
  const FlagValues& flags = record.flags;
  FlagValues defaults;
  for (const auto& [name, setting] : flags.all()) {
    defaults.set(FlagName::unchecked(name), {setting.text, "", "default"});
  }
  std::vector<RunSetting> out;
  for (const config::FlagSpec& spec : config::flag_table()) {
    if (describes_training(spec, flags) && has_effect(spec, defaults)) {
      out.push_back({spec.name == "inner-lr"      ? "lr"
                     : spec.name == "local-steps" ? "max-steps"
                                                  : std::string(spec.name),
                     setting_value(spec, flags),
                     flags.given(spec.name) || is_among(kPrimaryFlags, spec.name)});
    }
  }
  return out;
}

std::string best_metric_of(const RunRecord& record) { return record.flags.text("best-metric"); }

}  // namespace yeto::fleet
