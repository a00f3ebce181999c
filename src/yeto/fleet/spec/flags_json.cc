// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/flags_json_impl.h"

#include "yeto/fleet/spec/child_flags.h"

namespace yeto::fleet {
namespace {

// The stored form of a value follows its type, so that readers of run.json need no table.
Json typed(const FlagValues& flags, FlagName name, const config::Setting& setting) {
  const config::FlagSpec* spec = config::find_flag(config::kLaunch, name);
  if (spec != nullptr && spec->repeats) {
    return flags.list(name);
  }
  if (spec != nullptr) {
    const bool number =
        spec->type == config::FlagType::kInt || spec->type == config::FlagType::kCount ||
        spec->type == config::FlagType::kFloat || spec->type == config::FlagType::kIntOr ||
        spec->type == config::FlagType::kFloatOr || spec->type == config::FlagType::kPercent;
    if (spec->type == config::FlagType::kBool) {
      return setting.text == "true";
    }
    const Json parsed = number ? try_parse_json(setting.text) : Json();
    if (parsed.is_number()) {
      return parsed;
    }
  }
  return setting.text;
}

}  // namespace

Json flags_json(const FlagValues& flags) {
  Json out = Json::object();
  for (const config::FlagSpec& spec : config::flag_table()) {
    const config::Setting* setting = flags.find(spec.name);
    if (setting != nullptr && (spec.verbs & config::kLaunch) != 0 && spec.to != 0) {
      out[std::string(spec.name)] = {{"value", typed(flags, spec.name, *setting)},
                                     {"text", setting->text},
                                     {"origin", setting->origin}};
    }
  }
  return out;
}

FlagValues flags_from(const Json& json) {
  FlagValues out;
  for (const auto& [name, entry] : json.items()) {
    out.set(FlagName::unchecked(name),
            config::Setting{entry.at("text").get<std::string>(), "", entry.value("origin", "")});
  }
  return out;
}

std::map<std::string, std::string> merge_recipe(const FlagValues& flags) {
  std::map<std::string, std::string> out;
  for (const config::FlagSpec& spec : config::flag_table()) {
    if ((spec.to & config::kToSyncer) != 0 && spec.in_recipe()) {
      const config::Setting* setting = flags.find(spec.name);
      // What a preset has filled is said by its name.
      const bool own = setting != nullptr && setting->origin != "preset";
      out[spec.field()] = own ? typed(flags, spec.name, *setting).dump() : "null";
    }
  }
  return out;
}

}  // namespace yeto::fleet
