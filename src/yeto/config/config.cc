// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/config.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/aliases.h"

namespace yeto::config {
namespace {

std::string_view origin_text(const Setting* setting) {
  return setting == nullptr            ? "set it on the command line or in --config"
         : setting->origin == "argv"   ? "argv: the command line overrides everything else"
         : setting->origin == "config" ? "config: the command line or a later file overrides it"
         : setting->origin == "env"    ? "env: the command line or --config overrides it"
         : setting->origin == "preset" ? "preset: set by --outer unless it is given"
         : setting->origin == "rule"   ? "rule: derived from other flags unless it is given"
                                       : "default: the command line or --config overrides it";
}

}  // namespace

bool is_config_key(const FlagSpec& spec) {
  // A file that lies around must not agree to anything, or end anything.
  static constexpr std::string_view kOfLine[] = {
      "dry-run", "yes",    "resume-run", "terminate", "any-owner", "discard-artifact",
      "force",   "forget", "issue",      "fix",       "only",      "seats",
      "uses"};
  return spec.section != "common" && std::ranges::count(kOfLine, spec.name) == 0;
}

std::vector<std::string> launch_arguments(const FlagValues& values) {
  std::vector<std::string> out;
  for (const auto& [name, setting] : values.all()) {
    const FlagSpec* const spec = find_flag(kLaunch, name);
    if (spec == nullptr || !is_config_key(*spec) || setting.origin == "default" ||
        setting.origin == "preset") {
      continue;
    }
    for (const std::string& text :
         spec->repeats ? values.list(FlagName::unchecked(name)) : std::vector{setting.text}) {
      out.push_back(spec->type == FlagType::kBool
                        ? strf("--{}{}", text == "true" ? "" : "no-", name)
                        : strf("--{}={}", name, text_to_type(*spec, text)));
    }
  }
  return out;
}

std::string explain_flags(Verb verb, const FlagValues& values) {
  const std::string asked = values.text("explain");
  std::string out;
  for (const FlagSpec& spec : flag_table()) {
    const Setting* const setting = values.find(spec.name);
    const bool effective = (spec.verbs & verb) != 0 && is_config_key(spec) && setting != nullptr;
    if (asked == "all" ? effective : &spec == find_flag(verb, asked)) {
      out += strf("--{} {}  ({})\n    {}{}\n", spec.name,
                  setting == nullptr ? "is not set" : joined(values.list(spec.name)),
                  origin_text(setting), spec.preset == "true" ? "if false: " : "", spec.help);
    }
  }
  return out;
}

}  // namespace yeto::config
