// SPDX-License-Identifier: Apache-2.0
// The flag table and what follows from it: parsing, help, forwarding to syncer and learner.
// A row of flags/*.def is the only place that knows a flag's name, type, default, range, receivers
// and help.
#pragma once

#include <cstdint>
#include <limits>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/config/flag_error.h"
#include "yeto/config/flag_name.h"
#include "yeto/config/job_kind.h"

namespace yeto::config {

enum class FlagType {
  kText,
  kInt,
  kCount,  // a whole number that may end in k, M, B or T (powers of 1000)
  kFloat,
  kBool,  // has a --no- form
  kChoice,
  kIntOr,     // one of the choices, or a whole number
  kFloatOr,   // one of the choices, or a number
  kPair,      // two numbers joined by a comma
  kName,      // a run's name
  kSeconds,   // a number of seconds; the value may be left out
  kBytesOr,   // one of the choices, or bytes: a whole number, alone or with KiB … TiB or kB … TB
  kPercent,   // a number that may end in %
  kDuration,  // seconds: a number, alone or with s, m, h or d
  kChoices,   // some of the choices, joined by commas
};

// What a run must rent for a flag to mean anything.
enum class Rented { kNothing, kIsland, kHead, kEither };

// Where the value of a flag is recorded. A flag has one role.
enum class Role {
  kRuntime,   // Says where or how a run executes. It is in no manifest.
  kRecipe,    // Says what was trained. It is in the recipe of manifests and snapshots.
  kContract,  // Like kRecipe, and the syncer rejects an island whose value differs from the
              // others'.
  kSecret,    // The path of a key, token or certificate. It is in nothing that is delivered.
};

// What a recipe flag affects, which decides whether a resumed run may change it.
enum class Affects {
  kNothing,   // It may change silently.
  kRounding,  // It may change, and the change is reported. All that follow must not change.
  kTensors,
  kOrder,    // Which examples are trained, and in which order.
  kTargets,  // Which tokens have a loss.
  kOptimization,
  kLength,
  kMerges,
};

// Bits: which process receives the value.
enum Receiver : unsigned { kToController = 1, kToLearner = 2, kToSyncer = 4 };
// Bits: on which verbs the flag stands.
using Verbs = std::uint64_t;
enum Verb : Verbs {
  kLaunch = 1,
  kStatus = 2,
  kLogs = 4,
  kStopRun = 8,
  kDown = 16,
  kSyncer = 32,
  kLearner = 64,
  kController = 128,
  kSim = 256,
  kDataCheck = 512,
  kDataStats = 1024,
  kDataPreview = 2048,
  kDataBuild = 4096,
  kDataLs = 8192,
  kDataGc = 16384,
  kMerge = 32768,
  kVerify = 65536,
  kPlot = 131072,
  kShape = 262144,
  kSign = 524288,
  kExport = 1048576,
  kCodexTraces = 2097152,
  kJoin = 4194304,
  kSweep = 8388608,
  kDoctor = 16777216,
  kFinish = 33554432,
  kRlLedger = 67108864,
  kRlSamples = 134217728,
  kRlReleases = 268435456,
  kRlExport = 536870912,
  kRlPpo = Verbs{1} << 30,
  kStage1 = Verbs{1} << 31,
  kSshPrepare = Verbs{1} << 32,
  kSshStart = Verbs{1} << 33,
  kSshStatus = Verbs{1} << 34,
  kSshKill = Verbs{1} << 35,
  kSshRestart = Verbs{1} << 36,
  kSshVerify = Verbs{1} << 37,
  kSshExport = Verbs{1} << 38,
  kSshStop = Verbs{1} << 39,
  kChat = Verbs{1} << 40,
  kEval = Verbs{1} << 41,
  kShell = Verbs{1} << 42,
  kServe = Verbs{1} << 43,
  kCompare = Verbs{1} << 44,
  kGenerate = Verbs{1} << 45,
  kDashboardServe = Verbs{1} << 48,
  kDashboardExport = Verbs{1} << 49,
  kDashboardMirror = Verbs{1} << 50,
  kDiffusionSample = Verbs{1} << 56,
  kDiffusionExport = Verbs{1} << 57,
  kSampleRemote = Verbs{1} << 58,
};
inline constexpr Verbs kInference = kChat | kEval | kGenerate | kServe;
inline constexpr Verbs kDashboard = kDashboardServe | kDashboardExport | kDashboardMirror;
// The commands of `yeto rl` that only show something, and all of them.
inline constexpr Verbs kRlInspect = kRlLedger | kRlSamples | kRlReleases;
inline constexpr Verbs kRlCommands = kRlInspect | kRlExport;
// The verbs of `yeto data` that read rows, and all of them.
inline constexpr Verbs kDataRows = kDataCheck | kDataStats | kDataPreview | kDataBuild;
inline constexpr Verbs kData = kDataRows | kDataLs | kDataGc;
// All verbs that read rows, and those that read them to the end.
inline constexpr Verbs kRows = kLaunch | kDataRows;
inline constexpr Verbs kWholeRows = kRows & ~kDataPreview;
// The commands that read images and clips, and those that work on a diffusion adapter.
inline constexpr Verbs kMediaRows = kRows & ~kDataBuild;
inline constexpr Verbs kDiffusionCommands = kDiffusionSample | kDiffusionExport | kSampleRemote;
// The verbs that look after runs and machines.
inline constexpr Verbs kCare = kStatus | kLogs | kStopRun | kDown | kJoin | kSweep | kDoctor;

struct FlagSpec {
  FlagName name = {};             // without dashes; one letter for a short flag
  std::string_view aliases = {};  // other full names or letters: "lr|learning-rate"
  FlagType type = FlagType::kText;
  std::string_view preset = {};      // default as text; empty: no value unless given
  std::string_view range = {};       // "[1,64]", "(0,1]"; empty: any
  std::string_view choices = {};     // "auto|all"
  std::string_view value_name = {};  // "N" in help
  std::string_view section = {};
  unsigned to = 0;
  Verbs verbs = 0;
  bool required = false;
  bool repeats = false;  // may be given several times; the values are kept in their order
  Rented needs = Rented::kNothing;
  std::string_view variable = {};  // of the environment, below line and files; for kText only
  Role role = Role::kRuntime;
  Affects affects = Affects::kNothing;
  unsigned kinds = 0;  // the kinds of job that take it, as bits of job_kind.h; by default all
  std::string_view only_with = {};  // what it requires to have an effect; see conditions.h
  bool is_hidden = false;           // It is accepted, but not listed in help and completions.
  std::string_view help = {};       // the part before the first "; " must make sense alone

  bool has_name(std::string_view word) const;  // its name or one of its aliases
  std::string field() const;                   // its key in a recipe and its Python name: "lora_r"
  bool selects_kind() const { return name == "training-mode" || name == "model-kind"; }
  // A run has no value for a flag that neither it nor SFT takes, so it is in none of its records.
  bool is_foreign_to(const JobKind& kind) const { return (kinds & (kSft | kind.bit)) == 0; }
  bool in_recipe() const { return role == Role::kRecipe || role == Role::kContract; }
};

struct FlagRange {
  double low = -std::numeric_limits<double>::infinity();
  double high = std::numeric_limits<double>::infinity();
  bool low_open = false;
  bool high_open = false;
  bool holds(double x) const {
    return (low_open ? x > low : x >= low) && (high_open ? x < high : x <= high);
  }
};
// Of FlagSpec::range.
FlagRange range_of(std::string_view text);

// All rows, in the order of help.
std::span<const FlagSpec> flag_table();
// The row of a name or alias on a verb, or null.
const FlagSpec* find_flag(Verb verb, std::string_view name);

// "--lora-r", or "-o" for one letter.
std::string dashed(std::string_view name);

// "launch" of kLaunch, "data check" of kDataCheck.
std::string_view verb_name(Verb verb);

// One value and where it came from.
struct Setting {
  // Canonical: counts expanded, booleans "true" or "false". Values of a flag that repeats stand one
  // on each line.
  std::string text;
  std::string given;       // as written; empty unless the user gave it
  std::string origin;      // "argv", "config", "env", "preset", "default" or "rule"
  std::string typed = {};  // the name or alias that it was given under, without dashes
};

// A flag with a value. Unlike a std::pair, this can be initialized with a literal name.
struct FlagText {
  FlagName name;
  std::string text;

  bool operator==(const FlagText&) const = default;
};

class FlagValues {
 public:
  // Null if the flag has no value.
  const Setting* find(FlagName name) const;
  bool given(FlagName name) const;  // on the line or in a config file
  bool has(FlagName name) const { return find(name) != nullptr; }
  // The name or alias that the user gave the flag under; `name` if it was not given.
  std::string typed_name(FlagName name) const;
  // The value; `fallback` if the flag has none.
  std::string text(FlagName name, std::string_view fallback = {}) const;
  // The values of a flag that repeats; empty if it has none.
  std::vector<std::string> list(FlagName name) const;
  std::int64_t integer(FlagName name, std::int64_t fallback = 0) const;
  double number(FlagName name, double fallback = 0) const;
  bool on(FlagName name) const { return text(name) == "true"; }
  bool wants_json() const { return text("o").starts_with("json"); }
  void set(FlagName name, Setting setting);
  void forget(FlagName name);
  const std::map<std::string, Setting, std::less<>>& all() const { return values_; }

 private:
  std::map<std::string, Setting, std::less<>> values_;
};

inline const JobKind& kind_of(const FlagValues& values) {
  return kind_of(values.text("training-mode"), values.text("model-kind"));
}

struct ParsedLine {
  FlagValues values;  // flags given and defaults of the rest
  std::vector<std::string> positionals;
  bool help = false;
  std::string help_topic;             // the word after --help: one of help_topics(), or empty
  std::vector<std::string> warnings;  // about flags that are accepted but may not do what is meant
  std::vector<FlagError> errors;      // all that is wrong with the line
  std::vector<std::string> notes;     // how the config files of other trainers were read
};

using ReadConfig = Result<std::string> (*)(const std::string& file);
using ReadVariable = std::string (*)(const std::string& name);  // empty if it is not set
// Reads the arguments after the command, and refuses --config. Touches nothing outside them.
ParsedLine parse_line(Verb verb, std::span<const std::string> args);
// The same with config files, whose text comes from `read`. Only this one links the YAML library.
ParsedLine parse_line(Verb verb, std::span<const std::string> args, ReadConfig read,
                      ReadVariable environment = nullptr);

// Checks one text against a row; the canonical text, or the refusal.
Result<std::string> check_value(const FlagSpec& spec, std::string_view text);
// The same for `yeto learner`, which takes more spellings and has error codes of its own.
Result<std::string> check_learner_value(const FlagSpec& spec, std::string_view text);

// A run ends by something: without --total-steps, --epochs, --tokens and --local-steps one epoch is
// set, with origin "rule". True if it was.
bool apply_limit_rule(FlagValues& values);

// "--name=value" for every flag of the receiver that has a value. Booleans are "--name" where true,
// and "--no-name" where false against their default.
std::vector<std::string> forward_argv(const FlagValues& values, Receiver receiver);

// The words that may follow --help: the command's groups of flags, then "all".
std::vector<std::string> help_topics(Verb verb);
// The text of `yeto COMMAND --help [TOPIC]`.
std::string help_text(Verb verb, std::string_view topic = {});
// The text of `yeto data --help`.
std::string data_overview_text();
// The text of `yeto --help`.
std::string overview_text();
// What the last word of a shell's line ("yeto launch --tuning f") can become: verbs, flags,
// choices.
std::vector<std::string> completions(std::string_view line);

}  // namespace yeto::config
