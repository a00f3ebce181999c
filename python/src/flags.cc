// SPDX-License-Identifier: Apache-2.0
// The flag table as yeto._core.flags: the rows of `yeto learner`, and its typed values.
#include <nanobind/nanobind.h>
#include <nanobind/stl/map.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/string_view.h>
#include <nanobind/stl/vector.h>

#include <algorithm>
#include <string>
#include <vector>

#include "bindings.h"
#include "yeto/base/words.h"
#include "yeto/config/aliases.h"
#include "yeto/config/auto_training.h"
#include "yeto/config/commands.h"
#include "yeto/config/conditions.h"
#include "yeto/config/evaluation_interval.h"
#include "yeto/config/peft_experts.h"
#include "yeto/config/shared_rules.h"
#include "yeto/config/trainer_choice.h"
#include "yeto/config/versions.h"
#include "yeto/lineage/branch.h"
#include "yeto/migrate/flags.h"
#include "yeto/model/model_shape.h"

namespace nb = nanobind;

namespace yeto::python {
namespace {

using config::FlagSpec;
using config::FlagType;

bool is_learner_flag(const FlagSpec& flag) {
  return (flag.verbs & config::kLearner) != 0 && flag.name != "help" && flag.name != "branch-from";
}

bool builds_token_cache(const FlagSpec& flag) {
  if (flag.name == "base-tokenizer") {
    return false;  // It chooses the folder from which the learner builds the cache.
  }
  return !flag.selects_kind() && config::find_flag(config::kDataBuild, flag.name) != nullptr;
}

nb::list learner_flags() {
  constexpr const char* kRoles[] = {"runtime", "recipe", "contract", "secret"};
  nb::list out;
  for (const FlagSpec& flag : config::flag_table()) {
    if (is_learner_flag(flag)) {
      const bool shapes_snapshot = flag.affects >= config::Affects::kTensors &&
                                   flag.affects <= config::Affects::kOptimization;
      const unsigned owners = (flag.kinds & config::kSft) != 0 ? 0 : flag.kinds;
      out.append(nb::make_tuple(flag.field(), kRoles[static_cast<int>(flag.role)], shapes_snapshot,
                                builds_token_cache(flag), (owners & config::kRl) != 0,
                                (owners & config::kDiffusionSft) != 0));
    }
  }
  return out;
}

nb::list typed_launch_flags() {
  nb::list out;
  for (const FlagSpec& flag : config::flag_table()) {
    if ((flag.verbs & config::kLaunch) != 0 && flag.type != FlagType::kText) {
      out.append(std::string(flag.name));
    }
  }
  return out;
}

// The Python types of one value, besides the flag's choices.
const char* python_type(FlagType type) {
  switch (type) {
    case FlagType::kChoice:
    case FlagType::kChoices:
      return "";
    case FlagType::kBool:
      return "bool";
    case FlagType::kInt:
    case FlagType::kIntOr:
      return "int";
    case FlagType::kFloat:
    case FlagType::kFloatOr:
    case FlagType::kSeconds:
      return "float";
    case FlagType::kText:
    case FlagType::kName:
      return "str";
    default:
      return "float | str";
  }
}

nb::dict command_flags(std::string_view command) {
  const auto commands = config::commands();
  const auto found = std::ranges::find(commands, command, &config::Command::name);
  nb::dict out;
  for (const FlagSpec& flag : config::flag_table()) {
    if (found == commands.end() || config::find_flag(found->verb, flag.name) != &flag) {
      continue;
    }
    for (const std::string& name : config::names_of(flag)) {
      const FlagSpec& syntax = config::syntax_of(flag, name);
      nb::dict row;
      row["name"] = std::string_view(flag.name);
      row["type"] = python_type(syntax.type);
      row["choices"] = std::string(syntax.choices);
      row["value_name"] = std::string(flag.value_name);
      row["repeats"] = flag.repeats;
      row["comma_list"] = config::takes_comma_list(flag);
      out[name.c_str()] = row;
    }
  }
  return out;
}

// Like os.fsdecode, because an argument may be a path that is not UTF-8.
nb::object decoded(std::string text) {
  std::ranges::replace(text, '\0', '\n');  // see parse_learner
  return nb::steal(PyUnicode_DecodeFSDefault(text.c_str()));
}

nb::object typed_value(const FlagSpec& flag, const config::FlagValues& values) {
  const std::string text = values.text(flag.name);
  if (flag.type == FlagType::kBool) {
    return nb::bool_(values.on(flag.name));
  }
  // The token cache is built from the texts of the flags that were given.
  if (builds_token_cache(flag) ? !values.given(flag.name) : !values.has(flag.name)) {
    return nb::none();
  }
  if (flag.repeats) {
    nb::list all;
    for (const std::string& one : values.list(flag.name)) {
      all.append(decoded(one));
    }
    return all;
  }
  switch (builds_token_cache(flag) ? FlagType::kText : flag.type) {
    case FlagType::kText:
    case FlagType::kName:
    case FlagType::kChoice:
    case FlagType::kChoices:
      return decoded(text);
    case FlagType::kPair: {
      const std::vector<std::string> parts = split(text, ',');
      return nb::make_tuple(number_of(parts.at(0)), number_of(parts.at(1)));
    }
    case FlagType::kPercent:
      return text == "auto" ? nb::none() : nb::cast(values.number(flag.name) / 100);
    default:
      break;
  }
  if (!number_of(text)) {
    return text == "auto" && !flag.preset.empty() ? nb::none() : nb::cast(text);
  }
  const bool whole = flag.type == FlagType::kInt || flag.type == FlagType::kIntOr ||
                     flag.type == FlagType::kCount || flag.type == FlagType::kBytesOr;
  if (flag.name == "epochs" && text.find_first_not_of("0123456789") == text.npos) {
    return nb::cast(values.integer(flag.name));
  }
  return whole ? nb::cast(values.integer(flag.name)) : nb::cast(values.number(flag.name));
}

nb::object error_tuple(const config::FlagError& error) {
  return nb::make_tuple(std::string(error_name(error.code)), decoded(error.what),
                        error.hints.empty() ? error.why : error.hints.front());
}

// A value counts as given if it is not the default.
config::FlagValues launch_values(const config::Facts& texts) {
  config::FlagValues out;
  for (const FlagSpec& flag : config::flag_table()) {
    if (const auto found = texts.find(flag.field()); (flag.verbs & config::kLaunch) != 0 &&
                                                     found != texts.end() &&
                                                     found->second != flag.preset) {
      out.set(flag.name, {found->second, found->second, "argv"});
    }
  }
  return out;
}

nb::object broken_rule(std::string_view groups, const config::Facts& flags,
                       const config::Facts& facts) {
  const auto errors = config::broken_rules(groups, launch_values(flags), facts);
  return errors.empty() ? nb::none() : error_tuple(errors.front());
}

nb::tuple chosen_trainer(const config::Facts& flags, const config::Facts& facts) {
  const config::FlagValues values = launch_values(flags);
  const config::TrainerChoice choice = config::choose_trainer(values, facts);
  const std::optional<config::FlagError> refusal = config::explain_refusal(values, facts);
  return nb::make_tuple(choice.framework, choice.backend, choice.reason,
                        refusal ? error_tuple(*refusal) : nb::none());
}

int policy_age_of(const config::Facts& flags, bool has_importance_sampling) {
  const config::FlagValues values = launch_values(flags);
  return config::max_policy_age(values, config::is_colocated(values), has_importance_sampling);
}

nb::list rule_rows() {
  nb::list out;
  for (const config::Rule& rule : config::rule_table()) {
    out.append(nb::make_tuple(rule.of, rule.when, rule.needs, rule.what, rule.hint));
  }
  return out;
}

std::map<std::string, std::string> kept_flags(const std::string& recipe_json) {
  std::map<std::string, std::string> out;
  for (const auto& [name, text] : migrate::kept_flags(recipe_json)) {
    out.emplace(name, text);
  }
  return out;
}

// Replaces --branch-from by the flags that `yeto launch` would give the learner for it.
Status resolve_branch(config::FlagValues& values) {
  if (values.has("resume-from")) {
    return fail(ErrorCode::kConflict, "--resume-from and --branch-from exclude each other", "",
                "--resume-from continues a run, and --branch-from starts a new one");
  }
  YETO_ASSIGN(const lineage::Parent parent, lineage::open_local_parent(values.text("branch-from")));
  const auto can_train = [](const config::FlagValues& flags) {
    return !config::choose_trainer(flags, {}).refusal;
  };
  YETO_TRY(lineage::inherit_flags(parent, can_train, values));
  values.forget("branch-from");
  values.set("resume-from", {parent.folder.string(), "", "rule"});
  values.set("allow-weights-only", {"true", "", "rule"});
  return Unit{};
}

nb::dict parse_learner(const std::vector<nb::bytes>& words) {
  std::vector<std::string> argv;
  argv.reserve(words.size());
  for (const nb::bytes& word : words) {
    argv.emplace_back(word.c_str(), word.size());
    // Line breaks separate the values of a repeated flag. One inside a value travels as NUL, which
    // no argument can hold.
    std::ranges::replace(argv.back(), '\n', '\0');
  }
  config::ParsedLine line = config::parse_line(config::kLearner, argv);
  nb::dict values;
  nb::list errors;
  std::vector<config::FlagError> found = line.errors;
  if (found.empty() && !line.help && line.values.has("branch-from")) {
    if (const Status resolved = resolve_branch(line.values); !resolved) {
      const Error& error = resolved.error();
      const std::string what = error.what + (error.where.empty() ? "" : ": " + error.where);
      errors.append(
          nb::make_tuple(std::string(error_name(error.code)), decoded(what), decoded(error.hint)));
    }
  }
  found = found.empty() ? config::tls_conflicts(line.values) : found;
  found = found.empty() ? config::kind_conflicts(config::kLearner, line.values) : found;
  found = found.empty() ? config::broken_rules("flags", line.values) : found;
  for (const config::FlagError& error : found) {
    errors.append(error_tuple(error));
  }
  for (const FlagSpec& flag : config::flag_table()) {
    if (line.errors.empty() && is_learner_flag(flag)) {
      values[flag.field().c_str()] = typed_value(flag, line.values);
    }
  }
  nb::dict out;
  out["help"] = line.help ? config::help_text(config::kLearner, line.help_topic) : "";
  out["errors"] = errors;
  out["warnings"] = line.warnings;
  out["values"] = values;
  nb::list given;
  for (const FlagSpec& flag : config::flag_table()) {
    if (is_learner_flag(flag) && line.values.given(flag.name)) {
      given.append(flag.field());
    }
  }
  out["given"] = given;
  return out;
}

void bind_auto_training(nb::module_& flags) {
  using config::TrainingChoice;
  using config::TrainingFacts;
  nb::class_<TrainingFacts>(flags, "TrainingFacts")
      .def(nb::init<double, double, double, double, double, double, double, double, bool>(),
           nb::arg("examples") = 1, nb::arg("tokens") = 1, nb::arg("seq_len") = 1,
           nb::arg("sequences") = 1, nb::arg("hidden_size") = 0, nb::arg("parameters") = 0,
           nb::arg("islands") = 1, nb::arg("ranks") = 1, nb::arg("merges_weights") = false);
  nb::class_<TrainingChoice>(flags, "TrainingChoice")
      .def_ro("batch", &TrainingChoice::batch)
      .def_ro("epochs", &TrainingChoice::epochs)
      .def_ro("lr", &TrainingChoice::lr)
      .def_ro("weight_decay", &TrainingChoice::weight_decay);
  flags.def(
      "automatic_training",
      [](const config::Facts& texts, const TrainingFacts& facts) {
        return config::choose_training(launch_values(texts), facts);
      },
      nb::arg("flags"), nb::arg("facts"));
}

}  // namespace

void bind_flags(nb::module_& module) {
  nb::module_ flags = module.def_submodule("flags", "The flag table.");
  using config::JobKind;
  nb::class_<JobKind>(flags, "JobKind")
      .def_ro("name", &JobKind::name)
      .def_ro("program", &JobKind::program)
      .def_ro("task", &JobKind::task)
      .def_ro("check", &JobKind::check)
      .def_ro("extra", &JobKind::extra)
      .def_ro("unit", &JobKind::unit)
      .def_ro("headline", &JobKind::headline)
      .def_ro("objective", &JobKind::objective)
      .def_ro("scoring_passes", &JobKind::scoring_passes)
      .def_ro("sequences", &JobKind::sequences)
      .def(
          "has",
          [](const JobKind& kind, std::string field) {
            std::ranges::replace(field, '_', '-');
            const FlagSpec* const row = config::find_flag(config::kLearner, field);
            return row == nullptr || !row->is_foreign_to(kind);
          },
          nb::arg("field"));
  bind_auto_training(flags);
  flags.def("kind_of", nb::overload_cast<std::string_view, std::string_view>(&config::kind_of),
            nb::arg("training_mode"), nb::arg("model_kind"));
  flags.def("flags_of", &command_flags, nb::arg("command"));
  flags.def("learner_flags", &learner_flags);
  flags.def("typed_launch_flags", &typed_launch_flags);
  flags.def("parse_learner", &parse_learner, nb::arg("argv"));
  flags.def("model_facts", &model::rule_facts, nb::arg("config_json"));
  flags.def("broken_rule", &broken_rule, nb::arg("groups"), nb::arg("flags"), nb::arg("facts"));
  flags.def("choose_trainer", &chosen_trainer, nb::arg("flags"), nb::arg("facts"));
  flags.def("rollout_engine", &config::rollout_engine, nb::arg("flag"), nb::arg("device"));
  flags.def(
      "expert_rank",
      [](const config::Facts& texts) { return config::expert_rank(launch_values(texts)); },
      nb::arg("flags"));
  flags.def(
      "peft_adapts_experts",
      [](const config::Facts& texts, const config::Facts& model) {
        return config::peft_experts(launch_values(texts), model).experts;
      },
      nb::arg("flags"), nb::arg("facts"));
  flags.def("max_policy_age", &policy_age_of, nb::arg("flags"), nb::arg("has_importance_sampling"));
  flags.def("rules", &rule_rows);
  flags.def("default_versions_kept", &config::default_versions_kept);
  flags.def("automatic_evaluation_steps", &config::automatic_evaluation_steps, nb::arg("steps"),
            nb::arg("heldout_share"), nb::arg("saved_every"));
  flags.def("kept_flags", &kept_flags, nb::arg("recipe_json"));
}

}  // namespace yeto::python
