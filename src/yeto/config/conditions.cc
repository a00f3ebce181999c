// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/conditions.h"

#include <optional>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/best_metric.h"
#include "yeto/config/nearest.h"

namespace yeto::config {
namespace {

// The flag with its value, as it would be typed.
std::string setting_text(const FlagSpec& spec, const FlagValues& values) {
  if (spec.type == FlagType::kBool) {
    return strf("--{}{}", values.on(spec.name) ? "" : "no-", spec.name);
  }
  return strf("--{} {}", spec.name, values.text(spec.name));
}

bool alternative_holds(std::string_view term, const FlagSpec& spec, const FlagValues& values) {
  const std::string value = values.text(spec.name);
  const std::size_t equals = term.find('=');
  if (equals != std::string_view::npos) {
    return (value == term.substr(equals + 1)) != (term[equals - 1] == '!');
  }
  const bool is_set = !value.empty() && value != "false" && number_of(value).value_or(1) != 0;
  return is_set != term.starts_with('!');
}

// Why the condition fails, such as "with --tuning full"; nothing if it holds.
std::optional<std::string> why_unmet(Verb verb, const std::string& condition,
                                     const FlagValues& values, const MissingFacts& missing) {
  std::string reason;
  std::vector<std::string> absent;
  for (const std::string& term : split(condition, '|')) {
    if (const auto fact = missing.find(term); fact != missing.end()) {
      reason = reason.empty() ? std::string(fact->second) : reason;
      continue;
    }
    const std::size_t begin = term.starts_with('!') ? 1 : 0;
    const FlagSpec* const spec =
        find_flag(verb, term.substr(begin, term.find_first_of("!=", begin) - begin));
    if (spec == nullptr || alternative_holds(term, *spec, values)) {
      return std::nullopt;
    }
    if (spec->name == "training-mode" && !absent.empty()) {
      continue;  // Another kind of training is no remedy for a missing flag.
    }
    if (!values.has(spec->name)) {
      absent.push_back(strf("--{}", spec->name));
    } else if (const std::string setting = setting_text(*spec, values);
               !reason.ends_with(setting)) {
      reason += (reason.empty() ? "with " : " and ") + setting;
    }
  }
  return absent.empty()
             ? reason
             : strf("{}{}without {}", reason, reason.empty() ? "" : " and ", or_list(absent));
}

}  // namespace

std::vector<std::string> ineffective_flags(Verb verb, const FlagValues& values,
                                           const MissingFacts& missing) {
  std::vector<std::string> warnings;
  for (const FlagSpec& spec : flag_table()) {
    if ((spec.verbs & verb) == 0 || spec.selects_kind() || !values.given(spec.name) ||
        values.text(spec.name) == "false" || serves_best_metric(spec, values)) {
      continue;
    }
    if (spec.is_foreign_to(kind_of(values)) && find_flag(verb, "training-mode") != nullptr) {
      warnings.push_back(strf("--{} has no effect without {}", values.typed_name(spec.name),
                              selection_of(spec.kinds)));
      continue;
    }
    for (const std::string& condition : split(spec.only_with, ' ')) {
      if (const auto why =
              condition.empty() ? std::nullopt : why_unmet(verb, condition, values, missing)) {
        warnings.push_back(strf("--{} has no effect {}", values.typed_name(spec.name), *why));
        break;
      }
    }
  }
  return warnings;
}

std::string selection_of(unsigned kinds) {
  std::string modes;
  for (const JobKind& kind : job_kinds()) {
    if ((kinds & kind.bit) != 0 && !kind.is_diffusion()) {
      modes += strf("{}{}", modes.empty() ? "--training-mode " : " or ", kind.training_mode);
    }
  }
  return modes.empty() ? "--model-kind diffusion" : modes;
}

std::optional<ExchangeMode> chosen_exchange(const FlagValues& values) {
  return parse_exchange(values.text("exchange"));
}

ExchangeMode exchange_of(const FlagValues& values) {
  return chosen_exchange(values).value_or(ExchangeMode::kWeights);
}

void set_exchange(FlagValues& values, ExchangeMode mode) {
  values.set("exchange", {exchange_name(mode), "", "rule"});
}

}  // namespace yeto::config
