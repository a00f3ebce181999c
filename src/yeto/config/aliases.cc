// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/aliases.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/hints.h"

namespace yeto::config {
namespace {

constexpr FlagSpec kAliasSyntax[] = {
    {.name = FlagName::unchecked("load-in-4bit"),
     .type = FlagType::kBool,
     .help = "QLoRA: the same as --base-quantization nf4"},
    {.name = FlagName::unchecked("lr-scheduler-type"),
     .type = FlagType::kChoice,
     .choices = "cosine|linear|constant|wsd|constant_with_warmup|cosine_with_min_lr",
     .help = "--schedule, with the names of Transformers"},
    {.name = FlagName::unchecked("warmup-ratio"),
     .type = FlagType::kFloat,
     .range = "[0,1]",
     .value_name = "X",
     .help = "--warmup as a fraction: 0.1 is --warmup 10"},
    {.name = FlagName::unchecked("max-steps"),
     .type = FlagType::kInt,
     .range = "[-1,1000000000]",
     .value_name = "N",
     .help = "stop after N optimizer steps; -1 or 0: not set"},
};

// Where a default of Yeto makes an alias behave differently from its namesake.
struct Caveat {
  std::string_view alias;
  std::string_view value;  // Empty for any value.
  FlagName unless_given;   // The flag that decides the difference.
  std::string_view text;
};

constexpr std::string_view kDecaysToFloor =
    "decays to a fraction of the peak; add --min-lr-ratio 0 to decay to 0, as Transformers does";
constexpr Caveat kCaveats[] = {
    {"lr-scheduler-type", "cosine", "min-lr-ratio", kDecaysToFloor},
    {"lr-scheduler-type", "linear", "min-lr-ratio", kDecaysToFloor},
    {"lr-scheduler-type", "constant", "warmup-steps",
     "starts with a warmup; add --warmup-steps 0 to skip it, as Transformers does"},
    {"max-length", "", "overlong",
     "drops longer examples; add --overlong right to truncate them, as TRL does"},
    {"network-dim", "", "lora-alpha",
     "keeps Yeto's default alpha; add --network-alpha 1 for the default of kohya and musubi-tuner"},
};

std::string to_flag_value(std::string_view typed, std::string text) {
  if (typed == "load-in-4bit") {
    return text == "true" ? "nf4" : "none";
  }
  if (typed == "lr-scheduler-type") {
    return text.substr(0, text.find("_with_"));
  }
  if (typed == "warmup-ratio") {
    return strf("{:.15g}", 100 * number_of(text).value_or(0));
  }
  return text;
}

bool typed_as(const FlagValues& values, FlagName flag, std::string_view alias) {
  return values.has(flag) && values.typed_name(flag) == alias;
}

}  // namespace

std::vector<std::string> names_of(const FlagSpec& spec) {
  return split(strf("{}{}{}", spec.name, spec.aliases.empty() ? "" : "|", spec.aliases), '|');
}

const FlagSpec& syntax_of(const FlagSpec& spec, std::string_view typed) {
  const FlagSpec* const found = std::ranges::find(kAliasSyntax, typed, &FlagSpec::name);
  return found == std::end(kAliasSyntax) ? spec : *found;
}

bool takes_word_list(const FlagSpec& spec) { return spec.name == "lora-targets"; }

bool takes_local_path(const FlagSpec& spec) {
  constexpr std::string_view kValueNames[] = {"DIR",   "DIR|URL", "FILE",   "FILE.html", "KEY",
                                              "MODEL", "PATH",    "RESULT", "RUN",       "SOURCE",
                                              "SRC",   "URL",     "URL|DIR"};
  // Each island finds an interpreter in its own home.
  return std::ranges::count(kValueNames, spec.value_name) > 0 &&
         !std::string_view(spec.name).ends_with("-python");
}

bool takes_comma_list(const FlagSpec& spec) {
  const bool by_name = spec.value_name == "LIST" || spec.value_name == "NAMES" ||
                       spec.value_name == "FLEET" || spec.value_name.ends_with(",...") ||
                       spec.name == "learner-image";
  return !spec.repeats &&
         (by_name || spec.type == FlagType::kPair || spec.type == FlagType::kChoices);
}

Result<std::string> read_value(Verb verb, const FlagSpec& spec, std::string_view typed,
                               std::string_view text) {
  if (spec.name == "epochs" && text.ends_with(".0")) {  // Transformers counts epochs as a float.
    text.remove_suffix(2);
  }
  if (spec.name == "eval-every" && verb != kLearner && number_of(text) >= 100) {
    return fail(ErrorCode::kRange, "is a percentage of the run, not a number of steps", {},
                strf("use --eval-steps {}", text));
  }
  const FlagSpec& syntax = syntax_of(spec, typed);
  Result<std::string> checked =
      verb == kLearner ? check_learner_value(syntax, text) : check_value(syntax, text);
  if (checked) {
    return to_flag_value(typed, std::move(*checked));
  }
  if (const std::string_view hint = hint_for_value(spec.name, text); !hint.empty()) {
    checked.error().hint = hint;
  }
  return checked;
}

std::string text_to_type(const FlagSpec& spec, const std::string& text) {
  return spec.name == "eval-every" && text == "100" ? "100%" : text;
}

std::vector<std::string> reconcile_aliases(Verb verb, FlagValues& values) {
  std::vector<std::string> warnings;
  if (typed_as(values, "local-steps", "max-steps")) {
    if (values.integer("local-steps") <= 0) {
      values.forget("local-steps");
    } else if (typed_as(values, "epochs", "num-train-epochs")) {
      values.forget("epochs");
      warnings.emplace_back("--num-train-epochs has no effect with --max-steps");
    }
  }
  if (typed_as(values, "local-steps", "max-train-steps") &&
      typed_as(values, "epochs", "max-train-epochs")) {
    values.forget("local-steps");
    warnings.emplace_back("--max-train-steps has no effect with --max-train-epochs");
  }
  if (values.has("warmup-steps") && !values.has("warmup")) {
    values.set("warmup", {"0", "", "default"});
  }
  if (const double percent = values.number("warmup");
      typed_as(values, "warmup", "warmup") && percent > 0 && percent < 1 &&
      !values.find("warmup")->given.ends_with('%')) {
    warnings.push_back(
        strf("--warmup {0:g} is {0:g} % of the run; for {1:g} %, use --warmup {1:g} "
             "or --warmup-ratio {0:g}",
             percent, 100 * percent));
  }
  for (const Caveat& caveat : kCaveats) {
    const FlagSpec* const spec = find_flag(verb, caveat.alias);
    if (spec == nullptr || !typed_as(values, spec->name, caveat.alias) ||
        values.has(caveat.unless_given)) {
      continue;
    }
    if (const std::string& value = values.find(spec->name)->given;
        caveat.value.empty() || caveat.value == value) {
      warnings.push_back(strf("--{} {} {}", caveat.alias, value, caveat.text));
    }
  }
  return warnings;
}

std::vector<std::string> alias_hints(std::string_view message, const FlagValues& values) {
  std::vector<std::string> hints;
  const std::vector<std::string> words = split(message.substr(0, message.find('\n')), ' ');
  const auto mentions = [&](const std::string& name) {
    return std::ranges::count(words, "--" + name) + std::ranges::count(words, "--" + name + ":") >
           0;
  };
  for (const auto& [name, setting] : values.all()) {
    if (const std::string typed = values.typed_name(FlagName::unchecked(name));
        mentions(name) && !mentions(typed)) {
      hints.push_back(strf("--{} was given as {}", name, dashed(typed)));
    }
  }
  return hints;
}

std::string with_typed_names(std::string advice, const FlagValues& values) {
  constexpr std::string_view kNameCharacters = "abcdefghijklmnopqrstuvwxyz0123456789-";
  for (std::size_t at = advice.find("--"); at != advice.npos; at = advice.find("--", at)) {
    at += 2;
    const std::string name = advice.substr(at, advice.find_first_not_of(kNameCharacters, at) - at);
    const FlagSpec* const spec = find_flag(kLaunch, name);
    if (spec == nullptr || spec->name != name) {
      continue;
    }
    const std::string typed = values.typed_name(spec->name);
    const FlagSpec& syntax = syntax_of(*spec, typed);
    if (std::ranges::count(names_of(*spec), typed) > 0 && syntax.type == spec->type &&
        syntax.choices == spec->choices) {
      advice.replace(at, name.size(), typed);
    }
  }
  return advice;
}

}  // namespace yeto::config
