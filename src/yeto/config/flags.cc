// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/flags.h"

#include <algorithm>
#include <set>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/config.h"
#include "yeto/config/nearest.h"

namespace yeto::config {
namespace {

// `yeto shape` takes the flags of a launch, and `yeto learner` those that a launch sends to it.
constexpr FlagSpec with_implied_commands(FlagSpec spec) {
  spec.verbs |= (spec.to & kToLearner) != 0 ? kLearner : 0U;
  spec.verbs |= (spec.verbs & kLaunch) != 0 ? kShape : 0U;
  return spec;
}

constexpr FlagSpec kTable[] = {
#define YETO_FLAG(...) with_implied_commands({__VA_ARGS__}),
#include "yeto/config/flags/all.def"
#undef YETO_FLAG
};

const std::set<std::string_view>& later_names() {
  static const std::set<std::string_view> names = {
#define YETO_LATER(name) name,
#include "yeto/config/flags/later.def"
#undef YETO_LATER
  };
  return names;
}

bool is_later(Verb verb, const std::string& name) {
  if (verb == kStopRun) {
    return name == "undo";
  }
  if (verb == kJoin) {
    return name == "backend";
  }
  return (verb & (kLaunch | kShape | kSyncer | kLearner)) != 0 &&
         (later_names().contains(name) || name.starts_with("rl-"));
}

std::string dashed(std::string_view name) {
  return (name.size() == 1 ? "-" : "--") + std::string(name);
}

bool takes_value(const FlagSpec& spec) { return spec.type != FlagType::kBool; }

std::vector<std::string> names_on(Verb verb) {
  std::vector<std::string> out;
  for (const FlagSpec& spec : kTable) {
    if ((spec.verbs & verb) != 0 && spec.name.size() > 1) {
      out.emplace_back(spec.name);
    }
  }
  return out;
}

std::string verbs_text(unsigned verbs) {
  std::vector<std::string> words;
  for (const Verb verb :
       {kLaunch,    kStatus,    kLogs,        kStopRun,   kDown,   kSyncer,      kSim,
        kDataCheck, kDataStats, kDataPreview, kDataBuild, kDataLs, kDataGc,      kMerge,
        kVerify,    kPlot,      kShape,       kSign,      kExport, kCodexTraces, kJoin,
        kSweep,     kDoctor,    kLearner,     kFinish}) {
    if ((verbs & verb) != 0) {
      words.push_back("yeto " + std::string(verb_name(verb)));
    }
  }
  return or_list(words);
}

// One pass over the arguments after the verb.
class LineReader {
 public:
  LineReader(Verb verb, std::span<const std::string> args) : verb_(verb), args_(args) {}

  ParsedLine read(ReadConfig read_config, ReadVariable environment) {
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
    const bool configs_read = add_configs(read_config);
    if (environment != nullptr) {
      add_variables(environment);
    }
    finish(configs_read);
    return std::move(out_);
  }

 private:
  FlagError& refuse(ErrorCode code, std::string_view flag, std::string what) {
    FlagError error;
    error.code = code;
    error.flag = std::string(flag);
    error.what = std::move(what);
    out_.errors.push_back(std::move(error));
    return out_.errors.back();
  }

  void read_flag(const std::string& arg) {
    const bool is_long = arg.starts_with("--");
    const std::size_t equals = is_long ? arg.find('=') : std::string::npos;
    const std::string shown = arg.substr(0, equals);
    const std::string name = shown.substr(is_long ? 2 : 1);
    const FlagSpec* spec = name.size() == 1 && is_long ? nullptr : find_flag(verb_, name);
    spec = name == "confirm" ? find_flag(verb_, "yes") : spec;
    bool negated = false;
    if (spec == nullptr && name.starts_with("no-")) {
      spec = find_flag(verb_, name.substr(3));
      negated = spec != nullptr && spec->type == FlagType::kBool;
      spec = negated ? spec : nullptr;
    }
    // "--json" is the long way to say "-o json".
    if (spec == nullptr && name == "json" && find_flag(verb_, "o") != nullptr) {
      store(*find_flag(verb_, "o"), "--json", "json");
      return;
    }
    if (spec == nullptr) {
      unknown(shown, name);
      return;
    }
    if (!takes_value(*spec)) {
      if (equals != std::string::npos) {
        refuse(ErrorCode::kUsage, shown, strf("{} takes no value", shown)).hints = {
            strf("write {} or --no-{}", dashed(spec->name), spec->name)};
        return;
      }
      store(*spec, shown, negated ? "false" : "true");
      return;
    }
    if (equals != std::string::npos) {
      store(*spec, shown, arg.substr(equals + 1));
      return;
    }
    value_follows(*spec, shown);
  }

  // The value is the next argument. A next argument that looks like a flag means the value was
  // forgotten.
  void value_follows(const FlagSpec& spec, const std::string& shown) {
    const bool at_end = at_ + 1 >= args_.size();
    if (spec.type == FlagType::kSeconds) {
      const bool number =
          !at_end && check_value({.type = FlagType::kFloat}, args_[at_ + 1]).has_value();
      store(spec, shown, number ? args_[++at_] : "2");
      return;
    }
    // Where a run or a ticket may follow, only the name of a flag belongs to --explain.
    if (spec.name == "explain" &&
        (at_end || args_[at_ + 1].starts_with("-") ||
         ((verb_ & kCare) != 0 && find_flag(verb_, args_[at_ + 1]) == nullptr))) {
      store(spec, shown, "all");
      return;
    }
    if (at_end || args_[at_ + 1].starts_with("--")) {
      refuse(ErrorCode::kUsage, shown, strf("{} needs a value", shown)).hints = {
          strf("write {} {}", shown, spec.value_name.empty() ? spec.choices : spec.value_name),
          strf("write {}=VALUE if the value begins with dashes", shown)};
      return;
    }
    store(spec, shown, args_[++at_]);
  }

  void store(const FlagSpec& spec, const std::string& shown, const std::string& text) {
    // The learner takes the last value, so that a script can append overrides.
    if (out_.values.given(spec.name) && !spec.repeats && verb_ != kLearner) {
      FlagError& error = refuse(ErrorCode::kUsage, shown, strf("{} is given twice", shown));
      error.value = text;
      error.why = strf("the first value is {}", out_.values.find(spec.name)->given);
      error.hints = {"leave one of them out"};
      return;
    }
    Result<std::string> checked =
        verb_ == kLearner ? check_learner_value(spec, text) : check_value(spec, text);
    if (!checked) {
      FlagError& error = refuse(checked.error().code, shown,
                                strf("{}: \"{}\" {}", shown, text, checked.error().what));
      error.value = text;
      error.length = text.size();
      error.why = std::string(spec.help);
      if (!checked.error().hint.empty()) {
        error.hints.push_back(checked.error().hint);
      }
      // Taken as given, so that a second error about a missing flag does not follow.
      out_.values.set(spec.name, Setting{text, text, "argv"});
      return;
    }
    std::string all = spec.repeats ? out_.values.text(spec.name) : "";
    all += (all.empty() ? "" : "\n") + *checked;
    out_.values.set(spec.name, Setting{std::move(all), text, "argv"});
  }

  void unknown(const std::string& shown, const std::string& name) {
    const std::string bare = name.starts_with("no-") ? name.substr(3) : name;
    if (name == "allow-unsafe-pickled-loss") {
      FlagError& error = refuse(ErrorCode::kUnsafe, shown, shown + " is never taken");
      error.why = "reading a pickle runs code that nobody can look at";
      error.hints = {"leave it out; a later version takes --loss-function custom:FILE.py"};
      return;
    }
    if (is_later(verb_, bare)) {
      FlagError& error =
          refuse(ErrorCode::kNotInBuild, shown, strf("{} is not in this build", shown));
      error.why = "the flag belongs to a part that this version does not have";
      error.hints = {"leave it out"};
      skip_value();
      return;
    }
    FlagError& error = refuse(ErrorCode::kFlagUnknown, shown,
                              strf("yeto {} has no flag {}", verb_name(verb_), shown));
    for (const FlagSpec& spec : flag_table()) {
      if (spec.has_name(name) && error.why.empty()) {
        error.why = strf("it is a flag of {}", verbs_text(spec.verbs));
      }
    }
    const std::vector<std::string> near = nearest(name, names_on(verb_), 3);
    if (!near.empty() && error.why.empty()) {
      std::vector<std::string> with_dashes;
      for (const std::string& one : near) {
        with_dashes.push_back("--" + one);
      }
      error.hints = {strf("nearest: {}", or_list(with_dashes))};
    }
    error.hints.push_back(strf("yeto {} --help lists all flags", verb_name(verb_)));
    skip_value();
  }

  // Without a row it is not known whether a value follows; a word there is taken for one, so that
  // it is not reported as a stray word too.
  void skip_value() {
    if (args_[at_].find('=') == std::string::npos && at_ + 1 < args_.size() &&
        !args_[at_ + 1].starts_with("-") && (verb_ & (kLaunch | kShape | kLearner)) != 0) {
      ++at_;
    }
  }

  // Fills in what the line has not said. False if a file is refused.
  bool add_configs(ReadConfig read_config) {
    const FlagValues of_line = out_.values;
    const std::size_t errors = out_.errors.size();
    for (const std::string& file : of_line.list("config")) {
      const Result<std::string> text = read_config != nullptr
                                           ? read_config(file)
                                           : fail(ErrorCode::kUsage, "no file is read here");
      if (!text) {
        refuse(text.error().code, "--config", "--config: " + text.error().what).value = file;
        continue;
      }
      const Config config = parse_config(verb_, *text, file);
      out_.errors.insert(out_.errors.end(), config.errors.begin(), config.errors.end());
      for (const auto& [name, setting] : config.values.all()) {
        if (!of_line.has(name) && config.errors.empty()) {
          out_.values.set(name, setting);
        }
      }
    }
    return out_.errors.size() == errors;
  }

  void add_variables(ReadVariable environment) {
    for (const FlagSpec& spec : kTable) {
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
                             (verb_ == kLaunch && out_.values.has("explain"));
    const bool only_plans = verb_ == kShape && !out_.values.on("apply");
    // What is required may stand in a file that was refused, and does in the record of a run.
    const bool elsewhere = !configs_read || out_.values.has("resume-run");
    if (out_.values.on("print-config") && out_.values.wants_json()) {
      refuse(ErrorCode::kConflict, "-o", "--print-config prints YAML").hints = {"leave -o out"};
    }
    for (const FlagSpec& spec : kTable) {
      if ((spec.verbs & verb_) == 0 || out_.values.has(spec.name)) {
        continue;
      }
      if (!spec.preset.empty()) {
        out_.values.set(spec.name, Setting{check_value(spec, spec.preset).value(), "", "default"});
      } else if (spec.required && !only_prints && !elsewhere &&
                 !(only_plans && spec.name == "data")) {
        FlagError& error =
            refuse(ErrorCode::kUsage, dashed(spec.name), strf("{} is missing", dashed(spec.name)));
        error.why = std::string(spec.help);
        error.hints = {strf("add {} {}", dashed(spec.name), spec.value_name)};
      }
    }
    check_explain();
    if (!out_.values.has("explain") || !out_.positionals.empty()) {
      check_words();
    }
  }

  void check_explain() {
    const std::string name = out_.values.text("explain", "all");
    if (name != "all" && find_flag(verb_, name) == nullptr) {
      refuse(ErrorCode::kFlagUnknown, "--explain", strf("--explain: there is no flag {}", name))
          .hints = {"write its name without dashes in front: --explain lora-r"};
    }
    if (out_.values.has("explain") && out_.values.wants_json()) {
      refuse(ErrorCode::kConflict, "-o", "--explain prints text").hints = {"leave -o out"};
    }
  }

  void check_words() {
    if (verb_ == kCodexTraces) {
      if (out_.positionals.empty() && !out_.help) {
        refuse(ErrorCode::kUsage, "", "yeto codex-traces needs a log, or a folder of logs")
            .hints = {"Codex keeps them in ~/.codex/sessions"};
      }
      return;
    }
    if (verb_ == kJoin) {  // a ticket is never repeated in a refusal
      if (out_.positionals.size() != 1 && !out_.help) {
        refuse(ErrorCode::kUsage, "",
               "yeto join needs one ticket, or with --issue the name of a run")
            .hints = {"yeto join @FILE"};
      }
      return;
    }
    const bool needs_run = verb_ == kLogs || verb_ == kStopRun || verb_ == kDown || verb_ == kPlot;
    const bool folder = verb_ == kVerify || verb_ == kSign;
    const std::size_t most = needs_run || verb_ == kStatus || verb_ == kExport || folder ? 1 : 0;
    for (std::size_t i = most; i < out_.positionals.size(); ++i) {
      const std::string& word = out_.positionals[i];
      FlagError& error =
          refuse(ErrorCode::kUsage, "",
                 strf("yeto {} does not know what \"{}\" is", verb_name(verb_), word));
      error.why = most == 0 ? "this verb takes flags only"
                  : folder  ? "this verb takes one folder"
                            : "this verb takes one run name";
      if (find_flag(verb_, word) != nullptr) {
        error.hints = {strf("did you mean --{}", word)};
      }
    }
    if ((needs_run || folder) && out_.positionals.empty() && !out_.help) {
      refuse(ErrorCode::kUsage, "",
             strf("yeto {} needs {}", verb_name(verb_),
                  needs_run ? "the name of a run" : "the folder of an artifact"))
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
  return name == word || (!aliases.empty() && std::ranges::count(split(aliases, '|'), word) > 0);
}

std::span<const FlagSpec> flag_table() { return kTable; }

const FlagSpec* find_flag(Verb verb, std::string_view name) {
  for (const FlagSpec& spec : kTable) {
    if ((spec.verbs & verb) != 0 && spec.has_name(name)) {
      return &spec;
    }
  }
  return nullptr;
}

std::string_view verb_name(Verb verb) {
  switch (verb) {
    case kLaunch:
      return "launch";
    case kStatus:
      return "status";
    case kLogs:
      return "logs";
    case kStopRun:
      return "stop-run";
    case kDown:
      return "down";
    case kSyncer:
      return "syncer";
    case kLearner:
      return "learner";
    case kController:
      return "_controller";
    case kSim:
      return "sim";
    case kDataCheck:
      return "data check";
    case kDataStats:
      return "data stats";
    case kDataPreview:
      return "data preview";
    case kDataBuild:
      return "data build";
    case kDataLs:
      return "data ls";
    case kDataGc:
      return "data gc";
    case kMerge:
      return "merge";
    case kVerify:
      return "verify";
    case kPlot:
      return "plot";
    case kShape:
      return "shape";
    case kSign:
      return "sign";
    case kExport:
      return "export";
    case kCodexTraces:
      return "codex-traces";
    case kJoin:
      return "join";
    case kSweep:
      return "sweep";
    case kDoctor:
      return "doctor";
    case kFinish:
      return "_finish";
  }
  return "";
}

ParsedLine parse_line(Verb verb, std::span<const std::string> args, ReadConfig read,
                      ReadVariable environment) {
  // A refusal repeats what it refuses, and ends in logs.
  if (std::any_of(args.begin(), args.end(), [](const std::string& arg) {
        return arg.find("PRIVATE KEY") != std::string::npos;
      })) {
    ParsedLine out;
    FlagError& error = out.errors.emplace_back();
    error.what = "a private key stands on the command line";
    error.why = "everybody on this machine could read it there";
    error.hints = {"make another key, and give the name of its file"};
    return out;
  }
  return LineReader(verb, args).read(read, environment);
}

bool apply_limit_rule(FlagValues& values) {
  for (const char* limit : {"total-steps", "epochs", "tokens", "local-steps"}) {
    if (values.has(limit)) {
      return false;
    }
  }
  values.set("epochs", Setting{"1", "", "rule"});
  return true;
}

std::vector<std::string> forward_argv(const FlagValues& values, Receiver receiver) {
  std::vector<std::string> out;
  for (const FlagSpec& spec : kTable) {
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
    }
  }
  return out;
}

}  // namespace yeto::config
