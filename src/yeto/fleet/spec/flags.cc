// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/flags.h"

#include <algorithm>
#include <set>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/fleet/spec/config.h"
#include "yeto/fleet/spec/nearest.h"

namespace yeto::fleet {
namespace {

// A plan is made of the flags of its launch, so that none can be lost between them.
constexpr FlagSpec also_on_shape(FlagSpec spec) {
  spec.verbs |= (spec.verbs & kLaunch) != 0 ? kShape : 0U;
  return spec;
}

constexpr FlagSpec kTable[] = {
#define YETO_FLAG(...) also_on_shape({__VA_ARGS__}),
#include "yeto/fleet/spec/flags.def"
#undef YETO_FLAG
};

const std::set<std::string_view>& later_names() {
  static const std::set<std::string_view> names = {
#define YETO_LATER(name) name,
#include "yeto/fleet/spec/later_flags.def"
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
  return (verb & (kLaunch | kShape | kSyncer)) != 0 &&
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
       {kLaunch,    kStatus,      kLogs,      kStopRun,     kDown,   kSyncer, kSim,    kDataCheck,
        kDataStats, kDataPreview, kDataBuild, kDataLs,      kDataGc, kMerge,  kVerify, kPlot,
        kShape,     kSign,        kExport,    kCodexTraces, kJoin,   kSweep,  kDoctor}) {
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
    if (out_.values.given(spec.name) && !spec.repeats) {
      FlagError& error = refuse(ErrorCode::kUsage, shown, strf("{} is given twice", shown));
      error.value = text;
      error.why = strf("the first value is {}", out_.values.find(spec.name)->given);
      error.hints = {"leave one of them out"};
      return;
    }
    Result<std::string> checked = check_value(spec, text);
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
      if (spec.name == name || (!spec.alias.empty() && spec.alias == name)) {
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
        !args_[at_ + 1].starts_with("-") && (verb_ == kLaunch || verb_ == kShape)) {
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

template <class Holds>
bool any_choice(const FleetSpec& fleet, Holds holds) {
  return std::ranges::any_of(fleet.slots, [&](const Slot& slot) {
    return holds(slot) || std::ranges::any_of(slot.others, holds);
  });
}

// Of the islands that --gpu names.
bool has_single_process(const FlagValues& values) {
  return values.integer("ranks", 1) == 1 &&
         any_choice(parse_fleet(values.text("gpu")).fleet, [](const Slot& slot) {
           return slot.nodes == 1 && (slot.gpu == "cpu" || (!slot.gpu.empty() && slot.count == 1));
         });
}

FlagError conflict(ErrorCode code, const FlagValues& values, std::string_view flag,
                   std::string what) {
  FlagError error;
  error.code = code;
  error.flag = dashed(flag);
  error.value = values.text(flag);
  error.length = error.value.size();
  error.what = std::move(what);
  return error;
}

// Flags that the machines of the run would pass over, or fail at when they are paid for.
std::vector<FlagError> unfit_for_fleet(const FlagValues& values) {
  const FleetParse parse = parse_fleet(values.text("gpu"));
  // A fleet that is looked for is rented; of one that is refused nothing more is said.
  const bool island = !parse.errors.empty() ||
                      any_choice(parse.fleet, [](const Slot& slot) { return slot.is_rented(); });
  const std::string place = values.text("syncer-region", "auto");
  const bool head = values.text("controller") != "local" &&
                    (place == "auto" ? island : place != "local" && !place.starts_with("ssh:"));
  std::vector<FlagError> out;
  for (const FlagSpec& spec : kTable) {
    const bool met = spec.needs == Rented::kNothing || (island && spec.needs != Rented::kHead) ||
                     (head && spec.needs != Rented::kIsland);
    if (!met && values.given(spec.name)) {
      FlagError& error = out.emplace_back();
      error.code = ErrorCode::kConflict;
      error.flag = strf("--{}{}", values.text(spec.name) == "false" ? "no-" : "", spec.name);
      error.what = error.flag + " is about rented machines";
      error.why = spec.needs == Rented::kHead
                      ? "by --gpu, --controller and --syncer-region no head is rented"
                      : "--gpu rents none";
      error.hints = {"leave it out"};
    }
  }
  const bool on_cpu = parse.errors.empty() && values.text("device") != "cuda" &&
                      any_choice(parse.fleet, [](const Slot& slot) { return slot.gpu == "cpu"; });
  for (const auto& [flag, value] :
       {std::pair("kernel-backend", "liger"), {"attention-backend", "flash-attn-2"}}) {
    if (on_cpu && values.text(flag) == value) {
      out.push_back(conflict(ErrorCode::kConflict, values, flag,
                             strf("--{} {} and a cpu in --gpu exclude each other", flag, value)));
      out.back().why = "these kernels need CUDA";
      out.back().hints = {strf("leave --{} out", flag)};
    }
  }
  return out;
}

}  // namespace

std::span<const FlagSpec> flag_table() { return kTable; }

const FlagSpec* find_flag(Verb verb, std::string_view name) {
  for (const FlagSpec& spec : kTable) {
    if ((spec.verbs & verb) != 0 &&
        (spec.name == name || (!spec.alias.empty() && spec.alias == name))) {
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

std::vector<FlagError> launch_conflicts(const FlagValues& values, std::size_t islands) {
  std::vector<FlagError> out = unfit_for_fleet(values);
  const auto refuse = [&](std::string_view flag, std::string what, std::string why,
                          std::string hint) {
    FlagError error = conflict(ErrorCode::kConflict, values, flag, std::move(what));
    error.why = std::move(why);
    error.hints.push_back(std::move(hint));
    out.push_back(std::move(error));
  };
  for (const char* flag : {"quorum", "start-quorum", "min-islands"}) {
    if (islands > 0 && values.integer(flag) > static_cast<std::int64_t>(islands)) {
      refuse(flag, strf("--{} {} is above the number of islands", flag, values.text(flag)),
             strf("--gpu names {} island{}", islands, islands == 1 ? "" : "s"),
             strf("give 1 to {}, or leave it out", islands));
      out.back().code = ErrorCode::kRange;
    }
  }
  if (values.given("recover-timeout") && values.number("recover-timeout") > 0 &&
      values.given("island-relaunch") && !values.on("island-relaunch")) {
    refuse("recover-timeout", "--recover-timeout and --no-island-relaunch exclude each other",
           "one asks for restarts, the other forbids them", "leave one of them out");
  }
  if (values.text("shard") == "fsdp" && has_single_process(values)) {
    refuse("shard", "--shard fsdp needs --ranks",
           "it shares the model out to the processes of an island, and there is only one",
           "add --ranks 2 or more, or leave --shard out");
  }
  std::string held_out = values.has("val-data") ? "val-data" : "";
  for (const char* flag : {"val-rows", "val-fraction"}) {
    if (values.number(flag) > 0 && !held_out.empty()) {
      refuse(flag, strf("--{} and --{} exclude each other", held_out, flag),
             "held-out rows come from one place",
             "leave one of them out; --eval-rows limits how many held-out rows are used");
    } else if (values.number(flag) > 0) {
      held_out = flag;
    }
  }
  if (values.has("resume-from") && values.has("branch-from")) {
    refuse("branch-from", "--resume-from and --branch-from exclude each other",
           "one goes on with a training, the other begins a new one", "leave one of them out");
  }
  for (const char* flag : {"allow-weights-only", "adapter-sha256", "adapter-signer"}) {
    const bool branch = values.has("branch-from") && flag != std::string_view("allow-weights-only");
    if (values.given(flag) && !values.has("resume-from") && !branch) {
      refuse(flag, strf("--{} belongs to --resume-from", flag), "there is nothing to begin from",
             "add --resume-from PARENT, or leave it out");
    }
  }
  const std::string quorum = values.text("quorum", "auto");
  if (values.on("lockstep") && quorum != "all" && quorum != "auto") {
    refuse("quorum", strf("--lockstep and --quorum {} exclude each other", quorum),
           "in lockstep every merge waits for every island",
           "leave --quorum out, or give --quorum all");
  }
  const std::string outer = values.text("outer");
  if (outer == "direct" && values.has("outer-lr")) {
    refuse("outer-lr", "--outer direct and --outer-lr exclude each other",
           "direct takes the merged delta as it is, at rate 1",
           "leave --outer-lr out, or give --outer sgd");
  }
  if (outer != "nesterov" && values.has("outer-momentum")) {
    refuse("outer-momentum", strf("--outer {} and --outer-momentum exclude each other", outer),
           "only nesterov takes a momentum", "add --outer nesterov, or leave --outer-momentum out");
  }
  return out;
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

}  // namespace yeto::fleet
