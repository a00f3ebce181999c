// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/config/aliases.h"
#include "yeto/config/config.h"

namespace yeto::config {
namespace {

Json of_type(const char* type) { return Json::object({{"type", type}}); }

Json number_in(const char* type, std::string_view text) {
  Json out = of_type(type);
  if (!text.empty()) {
    const FlagRange range = range_of(text);
    out[range.low_open ? "exclusiveMinimum" : "minimum"] = range.low;
    out[range.high_open ? "exclusiveMaximum" : "maximum"] = range.high;
  }
  return out;
}

// What one value may be, but for the flag's choices.
Json forms_of(const FlagSpec& spec) {
  switch (spec.type) {
    case FlagType::kChoice:
      return Json::array();
    case FlagType::kBool:
      return Json::array({of_type("boolean")});
    case FlagType::kInt:
    case FlagType::kIntOr:
      return Json::array({number_in("integer", spec.range)});
    case FlagType::kFloat:
    case FlagType::kFloatOr:
    case FlagType::kSeconds:
      return Json::array({number_in("number", spec.range)});
    case FlagType::kCount:
    case FlagType::kBytesOr:
    case FlagType::kPercent:  // with a unit it is text
      return Json::array({number_in("number", spec.range), of_type("string")});
    default:
      return Json::array({of_type("string")});
  }
}

Json schema_of(const FlagSpec& spec) {
  Json forms = forms_of(spec);
  if (!spec.choices.empty()) {
    forms.push_back(Json::object({{"enum", split(spec.choices, '|')}}));
  }
  if (spec.choices.ends_with("on|off")) {
    forms.push_back(of_type("boolean"));
  }
  if (spec.type == FlagType::kPair) {
    forms.push_back({{"type", "array"}, {"items", number_in("number", spec.range)}});
  } else if (spec.repeats || takes_comma_list(spec)) {
    forms.push_back({{"type", "array"}, {"items", Json::object({{"anyOf", forms}})}});
  }
  forms.push_back(Json::object({{"$ref", "#"}}));  // a group may have a flag's name
  Json out{{"description", spec.help}, {"anyOf", forms}};
  if (!spec.preset.empty()) {
    const Json typed = try_parse_json(spec.preset);
    out["default"] = typed.is_discarded() ? Json(spec.preset) : typed;
  }
  return out;
}

}  // namespace

std::string config_schema(Verb verb) {
  Json properties = Json::object();
  Json spellings = Json::object();
  for (const FlagSpec& spec : flag_table()) {
    if ((spec.verbs & verb) == 0 || !is_config_key(spec)) {
      continue;
    }
    for (const std::string& name : names_of(spec)) {
      properties[name] = schema_of(syntax_of(spec, name));
      std::string pattern;
      for (const char c : name) {
        pattern += c == '-' ? "[-_]" : std::string(1, c);
      }
      spellings[strf("^{}$", pattern)]["$ref"] = strf("#/properties/{}", name);
    }
  }
  const Json out{{"$schema", "https://json-schema.org/draft/2020-12/schema"},
                 {"title", strf("yeto {} --config", verb_name(verb))},
                 {"type", "object"},
                 {"properties", properties},
                 {"patternProperties", spellings},
                 {"additionalProperties", Json::object({{"$ref", "#"}})}};
  return out.dump(2) + "\n";
}

}  // namespace yeto::config
