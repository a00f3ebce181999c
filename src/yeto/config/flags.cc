// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/flags.h"

#include <algorithm>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/aliases.h"
#include "yeto/config/best_metric.h"
#include "yeto/config/commands.h"
#include "yeto/config/conditions.h"
#include "yeto/config/config.h"
#include "yeto/config/hints.h"
#include "yeto/config/nearest.h"

namespace yeto::config {
namespace {

// `yeto shape` takes the flags of a launch, and `yeto learner` those that a launch sends to it.
FlagSpec in_group(FlagSpec spec, const FlagSpec& group) {
  spec.section = spec.section.empty() ? group.section : spec.section;
  spec.to = spec.to == 0 ? group.to : spec.to;
  spec.kinds = spec.kinds != 0 ? spec.kinds : group.kinds != 0 ? group.kinds : ~0U;
  spec.verbs = spec.verbs == 0 ? group.verbs : spec.verbs;
  spec.verbs |= (spec.to & kToLearner) != 0 ? kLearner : Verbs{0};
  spec.verbs |= (spec.verbs & kLaunch) != 0 ? kShape : Verbs{0};
  spec.verbs |= (spec.verbs & kLaunch) != 0 && spec.to != 0 && (spec.kinds & (kSft | kRl)) != 0
                    ? kSshLaunch
                    : Verbs{0};
  return spec;
}

std::vector<FlagSpec> make_table() {
  using enum FlagType;
  using enum Role;
  using enum Affects;
  static constexpr FlagSpec kEntries[] = {
  // A group is an entry without a name.
#define YETO_FLAG(...) {__VA_ARGS__},
#define YETO_GROUP YETO_FLAG
#include "yeto/config/flags/all.def"
#undef YETO_GROUP
#undef YETO_FLAG
  };
  std::vector<FlagSpec> rows;
  FlagSpec group;
  for (const FlagSpec& entry : kEntries) {
    if (entry.name.empty()) {
      group = entry;
    } else {
      rows.push_back(in_group(entry, group));
    }
  }
  return rows;
}

// The defaults that differ in RL.
void set_rl_defaults(FlagValues& values) {
  const FlagRange lengths = range_of(find_flag(kLaunch, "seq-len")->range);
  const double length =
      values.number("rollout-max-prompt-len") + values.number("rollout-max-response-len");
  const bool is_greedy = values.number("rl-eval-temperature", 1) == 0;
  const FlagText defaults[] = {
      {"schedule", "constant"},
      {"warmup", "0"},
      {"overlong", "error"},
      {"rl-eval-samples", is_greedy ? "1" : values.text("rl-eval-samples")},
      {"seq-len", strf("{:.0f}", std::clamp(length, lengths.low, lengths.high))}};
  for (const auto& [name, text] : defaults) {
    if (!values.given(name)) {
      values.set(name, {text, "", "default"});
    }
  }
  if (values.text("inner-lr") == "auto" && !values.given("warmup") &&
      !values.given("warmup-steps")) {
    values.set("warmup-steps", {"10", "", "default"});
  }
}

// A slightly noised image shows what it will be, so it teaches nothing about what to draw. Its loss
// mostly measures the sampler's error, which can move the model against the reward.
void set_diffusion_rl_defaults(FlagValues& values) {
  const FlagText defaults[] = {{"schedule", "constant"}, {"noise-range", "0.5,1"}};
  for (const auto& [name, text] : defaults) {
    if (!values.given(name)) {
      values.set(name, {text, "", "default"});
    }
  }
}

// SimPO's rewards are means over tokens, which DPO's beta would leave far below the margin.
void set_simpo_default(FlagValues& values) {
  if (values.text("loss-type").find("simpo") != std::string::npos && !values.given("beta")) {
    values.set("beta", {"2", "", "default"});
  }
}

const FlagSpec* find_on_any(Verbs verbs, std::string_view name) {
  for (const FlagSpec& spec : flag_table()) {
    if ((spec.verbs & verbs) != 0 && spec.has_name(name)) {
      return &spec;
    }
  }
  return nullptr;
}

std::string commands_text(Verbs verbs) {
  verbs &= (verbs & kLaunch) != 0 ? ~kSshLaunch : verbs;
  std::vector<std::string> words;
  for (const Command& command : commands()) {
    if ((verbs & command.verb) != 0) {
      words.push_back(strf("yeto {}", command.name));
    }
  }
  return or_list(words);
}

bool is_config_file_name(std::string_view word) {
  return word.ends_with(".yaml") || word.ends_with(".yml") || word.ends_with(".json");
}

// One pass over the arguments after the verb.
class LineReader {
 public:
  LineReader(Verb verb, std::span<const std::string> args) : verb_(verb), args_(args) {}

  ParsedLine read(const LoadConfig& load, ReadVariable environment) {
    bool only_words = false;
    for (at_ = 0; at_ < args_.size(); ++at_) {
      const std::string& arg = args_[at_];
      if (only_words || arg.size() < 2 || arg[0] != '-') {
        out_.positionals.push_back(arg);
      } else if (arg == "--") {
        only_words = true;
      } else {
        read_flag(arg);
      }
    }
    const bool configs_read = add_configs(load);
    if (environment != nullptr) {
      add_variables(environment);
    }
    finish(configs_read);
    return std::move(out_);
  }

 private:
  FlagError& refuse(ErrorCode code, std::string_view flag, std::string what) {
    FlagError& error = out_.errors.emplace_back();
    error.code = code;
    error.flag = std::string(flag);
    error.what = std::move(what);
    return error;
  }

  // The next argument if it is not a flag; otherwise an empty text.
  std::string_view next_word() const {
    const bool is_word = at_ + 1 < args_.size() && !args_[at_ + 1].starts_with('-');
    return is_word ? std::string_view(args_[at_ + 1]) : std::string_view();
  }

  // A flag as the user typed it.
  struct Typed {
    const FlagSpec* spec = nullptr;
    std::string shown;  // "--no-load_in_4bit"
    std::string name;   // "load-in-4bit"
  };

  void read_flag(const std::string& arg) {
    const bool is_long = arg.starts_with("--");
    const std::size_t equals = is_long ? arg.find('=') : std::string::npos;
    Typed flag{nullptr, arg.substr(0, equals), ""};
    std::string name = flag.shown.substr(is_long ? 2 : 1);
    std::ranges::replace(name, '_', '-');
    // "--json" is the long way to say "-o json".
    if (const FlagSpec* const format = find_flag(verb_, "o"); format != nullptr && name == "json") {
      store({format, flag.shown, "o"}, "json");
      return;
    }
    const bool negated = name.starts_with("no-");
    flag.name = name == "confirm" ? "yes" : name.substr(negated ? 3 : 0);
    const bool is_letter = name.size() == 1 && name != "n";  // The APIs call --samples so.
    flag.spec = is_letter && is_long ? nullptr : find_flag(verb_, flag.name);
    const bool is_switch =
        flag.spec != nullptr && syntax_of(*flag.spec, flag.name).type == FlagType::kBool;
    if (flag.spec == nullptr || (negated && !is_switch)) {
      unknown(flag.shown, name);
    } else if (is_switch && equals == std::string::npos) {
      read_switch(flag, negated);
    } else if (is_switch) {
      refuse(ErrorCode::kUsage, flag.shown, strf("{} takes no value", flag.shown)).hints = {
          strf("use {} or --no-{}", dashed(flag.name), flag.name)};
    } else if (equals != std::string::npos) {
      store(flag, arg.substr(equals + 1));
    } else {
      value_follows(flag);
    }
  }

  void read_switch(const Typed& flag, bool negated) {
    const std::string word = plain_name(next_word());
    if (flag.spec->name == "help" && !word.empty()) {
      out_.help_topic = args_[++at_];
    } else if (flag.spec->type != FlagType::kBool && (word == "true" || word == "false")) {
      negated = negated != (word == "false");  // TRL scripts write "--load_in_4bit True".
      ++at_;
    }
    store(flag, negated ? "false" : "true");
  }

  // The value is the next argument. A next argument that looks like a flag means the value was
  // forgotten.
  void value_follows(const Typed& flag) {
    const FlagSpec& syntax = syntax_of(*flag.spec, flag.name);
    const bool at_end = at_ + 1 >= args_.size();
    if (syntax.type == FlagType::kSeconds) {
      store(flag, !at_end && number_of(args_[at_ + 1]) ? args_[++at_] : "2");
      return;
    }
    // Where a run or a ticket may follow, only the name of a flag belongs to --explain.
    if (flag.name == "explain" &&
        (next_word().empty() ||
         ((verb_ & kCare) != 0 && find_flag(verb_, next_word()) == nullptr))) {
      store(flag, "all");
      return;
    }
    if (at_end || args_[at_ + 1].starts_with("--")) {
      refuse(ErrorCode::kUsage, flag.shown, strf("{} needs a value", flag.shown)).hints = {
          strf("use {} {}", flag.shown,
               syntax.value_name.empty() ? syntax.choices : syntax.value_name),
          strf("if the value starts with dashes, use {}=VALUE", flag.shown)};
      return;
    }
    std::string text = args_[++at_];
    while (takes_word_list(*flag.spec) && !next_word().empty()) {
      text += "," + args_[++at_];
    }
    store(flag, text);
  }

  void store(const Typed& flag, const std::string& text) {
    const FlagSpec& spec = *flag.spec;
    if (spec.type == FlagType::kBool && out_.values.given(spec.name) && verb_ != kLearner &&
        out_.values.typed_name(spec.name) == flag.name &&
        out_.values.find(spec.name)->given == text) {
      return;  // The same switch again, as when it is added to a printed launch line.
    }
    // The learner takes the last value, so that a script can append overrides.
    if (out_.values.given(spec.name) && !spec.repeats && verb_ != kLearner) {
      const std::string first = out_.values.typed_name(spec.name);
      FlagError& error =
          refuse(ErrorCode::kUsage, flag.shown, strf("{} is given twice", flag.shown));
      error.value = text;
      error.why = first == flag.name
                      ? strf("the first value is {}", out_.values.find(spec.name)->given)
                      : strf("{} is another name for the same flag", dashed(first));
      error.hints = {"remove one of them"};
      return;
    }
    const Result<std::string> checked = read_value(verb_, spec, flag.name, text);
    if (!checked) {
      FlagError& error = refuse(checked.error().code, flag.shown,
                                strf("{}: \"{}\" {}", flag.shown, text, checked.error().what));
      error.value = text;
      error.length = text.size();
      error.why = strf("{}: {}", flag.shown, syntax_of(spec, flag.name).help);
      if (!checked.error().hint.empty()) {
        error.hints.push_back(checked.error().hint);
      }
    }
    // An invalid value counts as given too, so that no error about a missing flag follows.
    std::string all = spec.repeats && checked ? out_.values.text(spec.name) : "";
    all += (all.empty() ? "" : "\n") + checked.value_or(text);
    out_.values.set(spec.name, Setting{std::move(all), text, "argv", flag.name});
  }

  void unknown(const std::string& shown, const std::string& name) {
    if (name == "allow-unsafe-pickled-loss") {
      FlagError& error = refuse(ErrorCode::kUnsafe, shown, shown + " is not supported");
      error.why = "loading a pickle runs arbitrary code";
      error.hints = {"remove it; a later version will accept --loss-function custom:FILE.py"};
      return;
    }
    const std::string equivalent = hint_for_flag(verb_, name);
    // A word after an unknown flag is taken for its value, so that it is not reported as well.
    if (args_[at_].find('=') == std::string::npos && !next_word().empty() &&
        (!equivalent.empty() || (verb_ & (kLaunch | kShape | kLearner | kSshLaunch)) != 0)) {
      ++at_;
    }
    FlagError& error = refuse(ErrorCode::kFlagUnknown, shown,
                              strf("yeto {} has no flag {}", verb_name(verb_), shown));
    if (!equivalent.empty()) {
      error.hints = {equivalent};
      return;
    }
    std::vector<std::string> similar = similar_flags(verb_, name);
    if (const FlagSpec* const elsewhere = find_on_any(~Verbs{0}, name)) {
      error.why = strf("it is a flag of {}", commands_text(elsewhere->verbs));
    } else if (!similar.empty()) {
      std::ranges::transform(similar, similar.begin(), dashed);
      error.hints = {strf("did you mean {}", or_list(similar))};
    }
    error.hints.push_back(all_flags_hint(verb_));
  }

  // Fills in what the line has not said. False if a file is refused.
  bool add_configs(const LoadConfig& load) {
    const FlagValues of_line = out_.values;
    const std::size_t errors = out_.errors.size();
    for (const std::string& file : of_line.list("config")) {
      const Result<Config> loaded =
          load ? load(file) : fail(ErrorCode::kUsage, "config files are not supported here");
      if (!loaded) {
        refuse(loaded.error().code, "--config", "--config: " + loaded.error().what).value = file;
        continue;
      }
      const Config& config = *loaded;
      out_.errors.insert(out_.errors.end(), config.errors.begin(), config.errors.end());
      std::ranges::copy(config.warnings, std::back_inserter(out_.warnings));
      std::ranges::copy(config.notes, std::back_inserter(out_.notes));
      for (const auto& [name, setting] : config.values.all()) {
        if (!of_line.has(FlagName::unchecked(name)) && config.errors.empty()) {
          out_.values.set(FlagName::unchecked(name), setting);
        }
      }
    }
    return out_.errors.size() == errors;
  }

  void add_variables(ReadVariable environment) {
    for (const FlagSpec& spec : flag_table()) {
      if ((spec.verbs & verb_) == 0 || spec.variable.empty() || out_.values.has(spec.name)) {
        continue;
      }
      if (const std::string text = environment(std::string(spec.variable)); !text.empty()) {
        out_.values.set(spec.name, Setting{text, text, "env"});
      }
    }
  }

  void finish(bool configs_read) {
    out_.help = out_.values.on("help");
    const bool only_prints = out_.help || out_.values.on("schema") ||
                             out_.values.on("print-config") ||
                             (verb_ == kLaunch && out_.values.has("explain") &&
                              !(out_.values.on("dry-run") && out_.values.text("explain") == "all"));
    const bool only_plans = verb_ == kShape && !out_.values.on("apply");
    // What is required may stand in a file that was refused, and does in the record of a run.
    const bool elsewhere = !configs_read || out_.values.has("resume-run") || refuse_bare_config();
    if (out_.values.on("print-config") && out_.values.wants_json()) {
      refuse(ErrorCode::kConflict, "-o", "--print-config always prints YAML").hints = {"remove -o"};
    }
    std::ranges::move(reconcile_aliases(verb_, out_.values), std::back_inserter(out_.warnings));
    if ((verb_ & kSshLaunch) != 0 && !out_.values.has("training-mode")) {
      out_.values.set("training-mode", {"rl", "", "rule"});
    }
    if ((verb_ & kDataRows) != 0 && out_.values.text("training-mode") == "rl") {
      if (out_.values.find("training-mode")->origin ==
          "argv") {  // A config file may be a launch's.
        refuse(ErrorCode::kConflict, "--training-mode", "yeto data does not read the prompts of RL")
            .hints = {"check them with yeto launch --dry-run"};
      }
      out_.values.forget("training-mode");
    }
    resolve_best_metric(out_.values);
    const JobKind& kind = kind_of(out_.values);
    for (const FlagSpec& spec : flag_table()) {
      if ((spec.verbs & verb_) == 0 || out_.values.has(spec.name) ||
          (verb_ != kLearner && spec.is_foreign_to(kind))) {
        continue;
      }
      if (!spec.preset.empty()) {
        out_.values.set(spec.name, Setting{check_value(spec, spec.preset).value(), "", "default"});
      } else if (spec.required && !only_prints && !elsewhere && verb_ != kStage1 &&
                 !(only_plans && spec.name == "data")) {
        FlagError& error =
            refuse(ErrorCode::kUsage, dashed(spec.name), strf("{} is missing", dashed(spec.name)));
        error.why = std::string(spec.help);
        error.hints = {strf("add {} {}", dashed(spec.name),
                            spec.value_name.empty() ? spec.choices : spec.value_name)};
      }
    }
    if (is_rl(out_.values)) {
      set_rl_defaults(out_.values);
    } else if (kind.bit == kDiffusionRl) {
      set_diffusion_rl_defaults(out_.values);
    }
    set_simpo_default(out_.values);
    check_explain();
    if (!out_.values.has("explain") || !out_.positionals.empty()) {
      check_words();
    }
    check_help_topic();
    std::ranges::move(ineffective_flags(verb_, out_.values), std::back_inserter(out_.warnings));
    // yeto launch passes every value on to its learners, defaults included, and has warned already.
    if (out_.values.has("run-dir")) {
      out_.warnings.clear();
    }
  }

  // Handles "yeto launch run.yaml". Returns whether there was such an argument.
  bool refuse_bare_config() {
    const auto file = std::ranges::find_if(out_.positionals, is_config_file_name);
    if (file == out_.positionals.end() || (verb_ & (kRows | kShape)) == 0) {
      return false;
    }
    refuse(ErrorCode::kUsage, "", strf("unexpected argument \"{}\"", *file)).hints = {
        strf("to read flags from this file, use yeto {} --config {}", verb_name(verb_), *file)};
    out_.values.set("config", {*file, *file, "argv"});  // It counts as a file that was rejected.
    out_.positionals.erase(file);
    return true;
  }

  void check_help_topic() {
    const std::vector<std::string> topics = help_topics(verb_);
    if (out_.help_topic.empty() || std::ranges::count(topics, out_.help_topic) > 0) {
      return;
    }
    // Where --help shows all flags anyway, the word may be the name of a run or a ticket.
    const std::string word = std::exchange(out_.help_topic, "");
    if (!command_of(verb_).main_flags.empty()) {
      out_.help = false;
      out_.errors.clear();
      const FlagSpec* const spec = find_flag(verb_, word);
      refuse(ErrorCode::kUsage, "--help", strf("--help: there is no group of flags \"{}\"", word))
          .hints = {spec != nullptr ? strf("--{} is in the group {}", word, spec->section)
                                    : strf("use one of {}", or_list(topics))};
    }
  }

  void check_explain() {
    const std::string name = out_.values.text("explain", "all");
    if (name != "all" && find_flag(verb_, name) == nullptr) {
      refuse(ErrorCode::kFlagUnknown, "--explain", strf("--explain: there is no flag {}", name))
          .hints = {"give the name without leading dashes, such as --explain lora-r"};
    }
    if (out_.values.has("explain") && out_.values.wants_json()) {
      refuse(ErrorCode::kConflict, "-o", "--explain always prints text").hints = {"remove -o"};
    }
  }

  void check_result_word() {
    const bool has_word = !out_.positionals.empty() && !out_.positionals.front().empty();
    if (has_word && out_.values.has("adapter")) {
      refuse(ErrorCode::kUsage, "--adapter",
             strf("both \"{}\" and --adapter name what to merge", out_.positionals.front()))
          .hints = {"yeto merge SOURCE --out DIR"};
    } else if (!has_word && !out_.values.has("adapter") &&
               !(verb_ == kEval && out_.values.has("url"))) {
      refuse(ErrorCode::kUsage, "",
             strf("yeto {} needs a run, a directory or a Hub ID", verb_name(verb_)))
          .hints = {strf("yeto {} ./adapter", verb_name(verb_))};
    } else if ((verb_ & (kEval | kServe)) != 0 && out_.positionals.size() > 1 &&
               out_.values.has("version")) {
      refuse(ErrorCode::kConflict, "--version", "--version does not apply to several results")
          .hints = {"write NAME@VERSION for each run"};
    }
  }

  void check_words() {
    if (verb_ == kCodexTraces) {
      if (out_.positionals.empty() && !out_.help) {
        refuse(ErrorCode::kUsage, "", "yeto codex-traces needs a log file or a directory of logs")
            .hints = {"Codex keeps them in ~/.codex/sessions"};
      }
      return;
    }
    if (verb_ == kJoin) {  // a ticket is never repeated in a refusal
      if (out_.positionals.size() != 1 && !out_.help) {
        refuse(ErrorCode::kUsage, "", "yeto join needs one ticket, or a run name with --issue")
            .hints = {"yeto join @FILE"};
      }
      return;
    }
    const bool needs_run =
        (verb_ & (kLogs | kStopRun | kDown | kShell | kPlot | kRlInspect | kDashboardExport |
                  kDashboardMirror | (kSshCommands & ~kSshLaunch))) != 0;
    const bool folder = (verb_ & (kVerify | kSign)) != 0;
    const bool result = (verb_ & (kMerge | kInference)) != 0;
    const std::size_t most =
        needs_run || folder || result ||
                (verb_ & (kStatus | kExport | kRlExport | kDashboardServe)) != 0
            ? 1
            : 0;
    const bool takes_many = (verb_ & (kShell | kCompare | kEval | kServe)) != 0;
    for (std::size_t i = most; !takes_many && i < out_.positionals.size(); ++i) {
      const std::string& word = out_.positionals[i];
      FlagError& error = refuse(ErrorCode::kUsage, "", strf("unexpected argument \"{}\"", word));
      error.why = strf("yeto {} takes {}", verb_name(verb_),
                       most == 0 ? "only flags"
                       : folder  ? "one directory"
                       : result  ? "one run, directory or Hub ID"
                                 : "one run name");
      if (find_flag(verb_, word) != nullptr) {
        error.hints = {strf("did you mean --{}", word)};
      } else if (const std::string hint =
                     hint_for_flag(verb_, plain_name(split(word, '=').front()));
                 !hint.empty() && word.find('=') != word.npos) {
        error.hints = {hint};  // verl's settings are written NAME=VALUE.
      }
    }
    if (result && !out_.help) {
      check_result_word();
    }
    if ((needs_run || folder) && out_.positionals.empty() && !out_.help) {
      refuse(ErrorCode::kUsage, "",
             strf("yeto {} needs {}", verb_name(verb_),
                  needs_run ? "the name of a run" : "the directory of an adapter or model"))
          .hints = {needs_run ? "yeto status lists the runs"
                              : strf("yeto {} ./adapter", verb_name(verb_))};
    }
  }

  const Verb verb_;
  const std::span<const std::string> args_;
  std::size_t at_ = 0;
  ParsedLine out_;
};

}  // namespace

bool FlagSpec::has_name(std::string_view word) const {
  return name == word || (!word.empty() && aliases.find(word) != aliases.npos &&
                          std::ranges::count(split(aliases, '|'), word) > 0);
}

std::span<const FlagSpec> flag_table() {
  static const std::vector<FlagSpec> table = make_table();
  return table;
}

const FlagSpec* find_flag(Verb verb, std::string_view name) { return find_on_any(verb, name); }

std::string dashed(std::string_view name) {
  return (name.size() == 1 ? "-" : "--") + std::string(name);
}

ParsedLine parse_line(Verb verb, std::span<const std::string> args) {
  return read_line(verb, args, nullptr, nullptr);
}

ParsedLine read_line(Verb verb, std::span<const std::string> args, const LoadConfig& load,
                     ReadVariable environment) {
  // A refusal repeats what it refuses, and ends in logs.
  const auto has_key = [](const std::string& arg) { return arg.find("PRIVATE KEY") != arg.npos; };
  if (std::ranges::any_of(args, has_key)) {
    ParsedLine out;
    FlagError& error = out.errors.emplace_back();
    error.what = "the command line contains a private key";
    error.why = "other users of this machine can read command lines";
    error.hints = {"generate a new key and pass the path of its file"};
    return out;
  }
  return LineReader(verb, args).read(load, environment);
}

bool apply_limit_rule(FlagValues& values) {
  for (const FlagName limit : FlagNames{"total-steps", "epochs", "tokens", "local-steps"}) {
    if (values.has(limit)) {
      return false;
    }
  }
  values.set("epochs", Setting{"1", "", "rule"});
  return true;
}

std::vector<std::string> forward_argv(const FlagValues& values, Receiver receiver) {
  std::vector<std::string> out;
  for (const FlagSpec& spec : flag_table()) {
    const Setting* setting = values.find(spec.name);
    if ((spec.to & receiver) == 0 || setting == nullptr) {
      continue;
    }
    if (spec.repeats) {
      for (const std::string& value : values.list(spec.name)) {
        out.push_back(strf("--{}={}", spec.name, value));
      }
    } else if (spec.type != FlagType::kBool) {
      out.push_back(strf("--{}={}", spec.name, setting->text));
    } else if (setting->text == "true") {
      out.push_back(strf("--{}", spec.name));
    } else if (spec.preset == "true") {
      out.push_back(strf("--no-{}", spec.name));
    }
  }
  return out;
}

}  // namespace yeto::config
