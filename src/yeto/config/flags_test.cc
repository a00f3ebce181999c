// SPDX-License-Identifier: Apache-2.0
// Goal: the flag table is sound, and a line is read by it with all its errors at once.
#include "yeto/config/flags.h"
#include "yeto/config/secrets.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <regex>
#include <set>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/aliases.h"
#include "yeto/config/commands.h"
#include "yeto/config/conditions.h"
#include "yeto/config/nearest.h"

namespace yeto::config {
namespace {

using Args = std::vector<std::string>;

const Args kGood = {"--gpu", "local:1xcpu", "--model", "m", "--data", "d.jsonl"};

Args plus(Args more) {
  Args out = kGood;
  out.insert(out.end(), more.begin(), more.end());
  return out;
}

ParsedLine launch(const Args& args) { return parse_line(kLaunch, args); }

std::string codes(const ParsedLine& line) {
  std::string out;
  for (const FlagError& error : line.errors) {
    out += (out.empty() ? "" : " ") + std::string(error_name(error.code)) + error.flag;
  }
  return out;
}

TEST(Flags, DefaultsPassTheirOwnCheck) {
  for (const FlagSpec& spec : flag_table()) {
    EXPECT_FALSE(spec.help.empty()) << spec.name;
    EXPECT_NE(spec.verbs, 0u) << spec.name;
    if (!spec.preset.empty()) {
      EXPECT_TRUE(check_value(spec, spec.preset).has_value()) << spec.name;
    }
    if (!spec.range.empty()) {
      EXPECT_TRUE(spec.range.front() == '[' || spec.range.front() == '(') << spec.name;
      EXPECT_TRUE(spec.range.back() == ']' || spec.range.back() == ')') << spec.name;
      EXPECT_NE(spec.range.find(','), std::string_view::npos) << spec.name;
    }
  }
}

TEST(Flags, C1AShellCompletesVerbsFlagsAndChoicesFromTheTable) {
  EXPECT_EQ(completions("yeto da"), (Args{"dashboard", "data"}));
  EXPECT_EQ(completions("yeto  data p"), Args{"preview"});
  EXPECT_EQ(completions("yeto launch --dora --lora-a"), Args{"--lora-alpha"});
  EXPECT_EQ(completions("yeto launch --no-isl"), Args{"--no-island-relaunch"});
  EXPECT_EQ(completions("yeto launch --tuning "), (Args{"lora", "full"}));
  EXPECT_EQ(completions("yeto launch --tuning=f"), Args{"full"});
  for (const char* line : {"", " ", "yeto launch --data ", "yeto status --lora", "yeto logs -- "}) {
    EXPECT_EQ(completions(std::string(line) + "x"), Args{}) << line;
  }
}

TEST(Flags, ANameStandsOnceOnEachVerb) {
  std::set<std::pair<unsigned, std::string>> seen;
  for (const FlagSpec& spec : flag_table()) {
    for (unsigned bit = 1; bit <= kFinish; bit <<= 1) {
      if ((spec.verbs & bit) != 0) {
        EXPECT_TRUE(seen.emplace(bit, std::string(spec.name)).second) << spec.name;
        EXPECT_TRUE(spec.aliases.empty() || seen.emplace(bit, std::string(spec.aliases)).second)
            << spec.aliases;
      }
    }
  }
}

TEST(Flags, AFlagThatRepeatsKeepsItsValuesInOrder) {
  const ParsedLine line = parse_line(kDataCheck, Args{"--model", "m", "--data", "b.jsonl#weight=1",
                                                      "--data=a b", "--max-dropped", "1%"});
  ASSERT_EQ(codes(line), "");
  EXPECT_EQ(line.values.list("data"), (Args{"b.jsonl#weight=1", "a b"}));
  EXPECT_TRUE(line.values.list("val-data").empty());
  EXPECT_EQ(line.values.number("max-dropped"), 1.0);
  EXPECT_EQ(line.values.integer("cache-max"), 200'000'000'000);
  EXPECT_EQ(codes(parse_line(kDataCheck, Args{"--model", "m", "--data", "a\nb"})), "E_TYPE--data");
}

TEST(Flags, OnlyEvalAndServeTakeSeveralResults) {
  for (const Verb verb : {kEval, kServe}) {
    EXPECT_EQ(codes(parse_line(verb, Args{"a", "b@best", "org/c"})), "");
    EXPECT_EQ(codes(parse_line(verb, Args{"a", "--version=2"})), "");
    EXPECT_EQ(codes(parse_line(verb, Args{"a", "b", "--version=2"})), "E_CONFLICT--version");
  }
  EXPECT_EQ(codes(parse_line(kGenerate, Args{"a", "b", "--data=d", "--out=o"})), "E_USAGE");
}

TEST(Flags, GenerateTakesNWithOneDashOrTwo) {
  for (const char* flag : {"-n", "--n"}) {
    const ParsedLine line = parse_line(kGenerate, Args{"a", "--data=d", "--out=o", flag, "3"});
    EXPECT_EQ(codes(line), "");
    EXPECT_EQ(line.values.integer("samples"), 3);
  }
}

TEST(Flags, LaunchTakesWhatDecidesATokenCache) {
  const std::set<std::string_view> of_preview = {"rows", "row", "rule", "html", "out"};
  for (const FlagSpec& spec : flag_table()) {
    if ((spec.verbs & kDataRows) != 0 && !of_preview.contains(spec.name)) {
      const FlagSpec* const on_launch = find_flag(kLaunch, spec.name);
      ASSERT_NE(on_launch, nullptr) << spec.name;
      EXPECT_TRUE(on_launch == &spec || spec.name == "model") << spec.name << " has two rows";
    }
  }
  const ParsedLine line =
      launch(plus({"--data=s3://b/rows/#weight=2", "--lossy", "--dedup=prompt", "--max-dropped=1%",
                   "--micro-batch-size=auto", "--cache-max=20GB"}));
  ASSERT_EQ(codes(line), "");
  const std::vector<std::string> argv = forward_argv(line.values, kToLearner);
  for (const char* word :
       {"--data=d.jsonl", "--data=s3://b/rows/#weight=2", "--lossy", "--dedup=prompt",
        "--max-dropped=1", "--micro-batch-size=auto", "--cache-max=20000000000"}) {
    EXPECT_NE(std::find(argv.begin(), argv.end(), word), argv.end()) << word;
  }
}

TEST(Flags, EveryLaunchFlagHasAReceiverOrActsAtOnce) {
  const std::set<std::string_view> at_once = {
      "config", "print-config", "schema",  "dry-run", "yes",       "o",
      "help",   "resume-run",   "explain", "wait",    "ignore-key"};
  for (const FlagSpec& spec : flag_table()) {
    if ((spec.verbs & kLaunch) != 0) {
      EXPECT_EQ(spec.to == 0, at_once.contains(spec.name)) << spec.name;
    }
    if ((spec.to & kToSyncer) != 0) {
      EXPECT_NE(spec.verbs & kSyncer, 0u)
          << spec.name << " is sent to a syncer that does not know it";
    }
  }
}

// C-2
TEST(Flags, BothWaysToGiveAValueAreEqual) {
  EXPECT_EQ(launch(plus({"--lora-r", "8"})).values.integer("lora-r"), 8);
  EXPECT_EQ(launch(plus({"--lora-r=8"})).values.integer("lora-r"), 8);
  EXPECT_EQ(launch(kGood).values.integer("lora-r"), 16);
  EXPECT_EQ(launch(kGood).values.find("lora-r")->origin, "default");
}

// C-2
TEST(Flags, NamesMatchWholeOnly) {
  const ParsedLine line = launch(plus({"--lora", "8"}));
  EXPECT_EQ(codes(line), "E_FLAG_UNKNOWN--lora");
  EXPECT_NE(line.errors[0].text().find("--lora-r"), std::string::npos) << line.errors[0].text();
}

// C-2
TEST(Flags, UnknownFlagNamesThreeNearest) {
  const ParsedLine line = launch(plus({"--snapshot", "8"}));
  ASSERT_EQ(line.errors.size(), 1u);
  EXPECT_NE(line.errors[0].text().find("--snapshot-every, --snapshot-keep or --snapshot-store"),
            std::string::npos)
      << line.errors[0].text();
}

// C-2
TEST(Flags, ARepeatedFlagIsRefused) {
  EXPECT_EQ(codes(launch(plus({"--seed=1", "--seed", "1"}))), "E_USAGE--seed");
  EXPECT_EQ(codes(launch(plus({"--lockstep", "--no-lockstep"}))), "E_USAGE--no-lockstep");
}

// C-2
TEST(Flags, BooleansHaveANoForm) {
  EXPECT_TRUE(launch(kGood).values.on("island-relaunch"));
  EXPECT_FALSE(launch(plus({"--no-island-relaunch"})).values.on("island-relaunch"));
  EXPECT_FALSE(launch(plus({"--no-lockstep"})).values.on("lockstep"));
  EXPECT_EQ(codes(launch(plus({"--lockstep=yes"}))), "E_USAGE--lockstep");
  EXPECT_EQ(codes(launch(plus({"--no-seed"}))), "E_FLAG_UNKNOWN--no-seed");
}

TEST(Flags, AllErrorsComeTogether) {
  const ParsedLine line = launch({"--gpu=local:1xcpu", "--lora-r=zero", "--seq-len=0", "--nope=1",
                                  "--rl-runtime=on", "--overlong=keep", "stray"});
  EXPECT_EQ(codes(line),
            "E_TYPE--lora-r E_RANGE--seq-len E_FLAG_UNKNOWN--nope E_FLAG_UNKNOWN--rl-runtime "
            "E_TYPE--overlong E_USAGE--model E_USAGE--data E_USAGE");
  EXPECT_EQ(exit_code_of(line.errors), 64);
}

TEST(Flags, ARunThatIsResumedNeedsNothingElse) {
  const ParsedLine line = launch({"--resume-run=demo", "--tokens=3k"});
  EXPECT_EQ(codes(line), "");
  EXPECT_TRUE(line.values.given("tokens"));
  EXPECT_FALSE(line.values.has("gpu"));
  FlagValues values = line.values;
  values.forget("tokens");
  values.forget("gpu");
  EXPECT_FALSE(values.has("tokens"));
}

TEST(Flags, AForgottenValueIsNamed) {
  EXPECT_EQ(codes(launch(plus({"--seed", "--lockstep"}))), "E_USAGE--seed");
  EXPECT_EQ(codes(launch(plus({"--seed"}))), "E_USAGE--seed");
  EXPECT_EQ(launch(plus({"--sample-prompt=--x"})).values.text("sample-prompt"), "--x");
}

TEST(Flags, NumbersAreWholeAndFinite) {
  for (const char* bad : {"nan", "inf", "0x10", "1e400", "", " 1", "1 "}) {
    EXPECT_EQ(launch(plus({strf("--inner-lr={}", bad)})).errors.size(), 1u) << bad;
  }
  EXPECT_EQ(launch(plus({"--tokens", "1.5k"})).values.text("tokens"), "1500");
  EXPECT_EQ(launch(plus({"--tokens", "20M"})).values.text("tokens"), "20000000");
  EXPECT_EQ(codes(launch(plus({"--tokens", "1.0001k"}))), "E_TYPE--tokens");
  EXPECT_EQ(codes(launch(plus({"--betas", "0.9"}))), "E_TYPE--betas");
  EXPECT_EQ(codes(launch(plus({"--betas", "0.9,1"}))), "E_RANGE--betas");
  EXPECT_EQ(codes(launch(plus({"--quorum", "all", "--grace-ms", "12.5"}))), "");
  EXPECT_EQ(codes(launch(plus({"--quorum", "most"}))), "E_TYPE--quorum");
  EXPECT_EQ(codes(launch(plus({"--lora-dropout", "1"}))), "E_RANGE--lora-dropout");
}

TEST(Flags, BytesMayHaveAUnit) {
  const auto size = [](const char* text) {
    const ParsedLine line = launch(plus({strf("--memory-limit={}", text)}));
    return line.errors.empty() ? line.values.text("memory-limit") : codes(line);
  };
  EXPECT_EQ(size("auto"), "auto");
  EXPECT_EQ(size("1048576"), "1048576");
  EXPECT_EQ(size("64MiB"), "67108864");
  EXPECT_EQ(size("64MB"), "64000000");
  EXPECT_EQ(size("1.5GiB"), "1610612736");
  EXPECT_EQ(size("2TiB"), "2199023255552");
  EXPECT_EQ(size("97KiB"), "E_RANGE--memory-limit");
  for (const char* bad : {"", "lots", "64Mb", "64 MiB", "MiB", "1.0000001KiB", "64mib", "-1"}) {
    EXPECT_NE(size(bad).find("--memory-limit"), std::string::npos) << bad;
  }
}

TEST(Flags, StreamsHaveTwoNames) {
  EXPECT_EQ(launch(plus({"--wan-streams=7"})).values.integer("streams"), 7);
}

TEST(Flags, P1ShapeHasEveryRowOfLaunch) {
  for (const FlagSpec& spec : flag_table()) {
    EXPECT_TRUE((spec.verbs & kLaunch) == 0 || find_flag(kShape, spec.name) == &spec) << spec.name;
  }
  EXPECT_EQ(codes(parse_line(kShape, Args{"--model=m"})), "");
  EXPECT_EQ(codes(parse_line(kShape, Args{"--model=m", "--apply"})), "E_USAGE--data");
}

TEST(Flags, ACorrectionHasTwoNames) {
  EXPECT_EQ(launch(plus({"--delta-correction", "heloco"})).values.text("correction"), "heloco");
  EXPECT_EQ(codes(launch(plus({"--correction=none", "--delta-correction=none"}))),
            "E_USAGE--delta-correction");
}

TEST(Flags, RunNamesMayCarrySettings) {
  EXPECT_EQ(codes(launch(plus({"--cluster-prefix=Qwen3-8B_sft-r16-lr0.0003"}))), "");
  for (const std::string& bad :
       std::vector<std::string>{".a", "-a", "a/b", "a@1", "a b", std::string(65, 'a')}) {
    EXPECT_EQ(launch(plus({strf("--cluster-prefix={}", bad)})).errors.size(), 1u) << bad;
  }
}

TEST(Flags, AFlagOfAnotherVerbSaysWhereItBelongs) {
  const ParsedLine line = launch(plus({"--follow"}));
  ASSERT_EQ(line.errors.size(), 1u);
  EXPECT_NE(line.errors[0].text().find("yeto logs"), std::string::npos) << line.errors[0].text();
}

TEST(Flags, APrivateKeyIsNeverRepeated) {
  for (const char* word : {"--signing-key=-----BEGIN PRIVATE KEY-----\nMC4C",
                           "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMC4C"}) {
    const ParsedLine line = launch(plus({word, "--no-such-flag"}));
    ASSERT_EQ(line.errors.size(), 1u);
    EXPECT_EQ(line.errors[0].text().find("MC4C"), std::string::npos);
  }
}

TEST(Flags, TimesMayHaveAUnit) {
  const auto age = [](const char* text) {
    const ParsedLine line = parse_line(kSweep, Args{strf("--older-than={}", text)});
    return line.errors.empty() ? line.values.text("older-than") : codes(line);
  };
  EXPECT_EQ((Args{age("7"), age("7s"), age("15m"), age("1.5h"), age("1d")}),
            (Args{"7", "7", "900", "5400", "86400"}));
  for (const char* bad : {"", "m", "1w", "1ms", "-1", "1e308d"}) {
    EXPECT_TRUE(age(bad).starts_with("E_")) << bad;
  }
}

TEST(Secrets, S3ValuesAndShapesAreMaskedInPlace) {
  std::string text = "a opensesame hf_" + std::string(20, 'x') + " hf_hub_download us";
  mask_secrets(text, std::vector<std::string>{"A=opensesame", "B=us", "C="});
  EXPECT_EQ(text, "a ********** hf_" + std::string(20, '*') + " hf_hub_download us");
  EXPECT_TRUE(looks_secret("WANDB_API_KEY=1") && looks_secret("PROXY=http://me:pw@host/"));
  EXPECT_TRUE(looks_secret("GOOGLE_CREDENTIALS={}") && looks_secret("APP_SECRETS=/x"));
  EXPECT_FALSE(looks_secret("TOKENIZERS_PARALLELISM=false") ||
               looks_secret("PROXY=http://host/a@b") ||
               looks_secret("GOOGLE_APPLICATION_CREDENTIALS=/etc/gcp.json"));
}

TEST(Secrets, S6FilesThatLookLikeKeysAreKnownByName) {
  for (const char* name : {"token.txt", "hf_token.txt", "service-account.json", "API_KEY.json",
                           "client.secrets.json", "credentials.json"}) {
    EXPECT_TRUE(looks_like_key_file(name)) << name;
  }
  for (const char* name : {"tokenizer.json", "special_tokens_map.json", "added_tokens.json",
                           "tokenization_keye.py", "merges.txt"}) {
    EXPECT_FALSE(looks_like_key_file(name)) << name;
  }
}

TEST(Flags, C7ConfirmIsYes) { EXPECT_TRUE(launch(plus({"--confirm"})).values.on("yes")); }

TEST(Flags, WhatIsPostponedOrUnsafeIsNoTypingError) {
  // P-3.
  EXPECT_EQ(codes(launch(plus({"--actor-gpus", "8"}))), "E_FLAG_UNKNOWN--actor-gpus");
  EXPECT_EQ(codes(launch(plus({"--allow-unsafe-pickled-loss"}))),
            "E_UNSAFE--allow-unsafe-pickled-loss");
}

TEST(Flags, C11NoFlagInjectsFaults) {
  for (const FlagSpec& spec : flag_table()) {
    for (const char* word : {"fault", "inject", "crash", "test-"}) {
      EXPECT_EQ(spec.name.find(word), std::string_view::npos) << spec.name;
    }
  }
}

TEST(Flags, OnlyADiffusionRunHasValuesForDiffusionFlags) {
  const FlagValues sft = launch(kGood).values;
  const FlagValues diffusion = launch(plus({"--model-kind=diffusion"})).values;
  for (const FlagSpec& spec : flag_table()) {
    if ((spec.verbs & kLaunch) != 0 && spec.section == "diffusion") {
      EXPECT_FALSE(sft.has(spec.name)) << spec.name;
      EXPECT_TRUE(spec.preset.empty() || diffusion.has(spec.name)) << spec.name;
    }
  }
}

TEST(Flags, OnlyAnRlRunHasValuesForRlFlags) {
  const FlagValues sft = launch(kGood).values;
  const FlagValues rl = launch(plus({"--training-mode=rl", "--max-prompt-length=20"})).values;
  for (const FlagSpec& spec : flag_table()) {
    const bool in_rl_group = spec.section == "rl" || spec.section == "rewards" ||
                             spec.section == "rollout" || spec.section == "rl-placement";
    if ((spec.verbs & kLaunch) != 0) {
      EXPECT_EQ((spec.kinds & ~kDiffusionRl) == kRl, in_rl_group) << spec.name;
      EXPECT_FALSE(in_rl_group && sft.has(spec.name)) << spec.name;
      EXPECT_TRUE(spec.preset.empty() || spec.is_foreign_to(kind_of(rl)) || rl.has(spec.name))
          << spec.name;
    }
  }
  EXPECT_EQ((Args{rl.text("schedule"), rl.text("warmup"), rl.text("seq-len")}),
            (Args{"constant", "0", "532"}));
  EXPECT_EQ(launch(plus({"--training-mode=rl", "--warmup=3"})).values.text("warmup"), "3");
}

TEST(Flags, OneEpochWithoutALimit) {
  FlagValues values = launch(kGood).values;
  EXPECT_TRUE(apply_limit_rule(values));
  EXPECT_EQ(values.find("epochs")->origin, "rule");
  FlagValues limited = launch(plus({"--total-steps=4"})).values;
  EXPECT_FALSE(apply_limit_rule(limited));
  EXPECT_FALSE(limited.has("epochs"));
}

// C-1
TEST(Flags, ReceiversGetTheirFlagsAndNoOther) {
  const FlagValues values =
      launch(plus({"--total-steps=4", "--lockstep", "--seed=7", "--stall-timeout=9"})).values;
  const std::vector<std::string> syncer = forward_argv(values, kToSyncer);
  const std::vector<std::string> learner = forward_argv(values, kToLearner);
  const auto holds = [](const std::vector<std::string>& list, const char* item) {
    return std::find(list.begin(), list.end(), item) != list.end();
  };
  EXPECT_TRUE(holds(syncer, "--total-steps=4") && holds(syncer, "--lockstep"));
  EXPECT_FALSE(holds(syncer, "--seed=7") || holds(syncer, "--stall-timeout=9"));
  EXPECT_TRUE(holds(learner, "--seed=7") && holds(learner, "--model=m"));
  EXPECT_FALSE(holds(learner, "--lockstep") || holds(learner, "--gpu=local:1xcpu"));
  // What is sent to the syncer is understood by its own line.
  std::vector<std::string> line = syncer;
  for (const char* wiring : {"--run-id=r", "--learners=1", "--token-file=t", "--checkpoint=c"}) {
    line.emplace_back(wiring);
  }
  EXPECT_TRUE(parse_line(kSyncer, line).errors.empty());
}

TEST(Flags, WordsOfOtherVerbs) {
  EXPECT_TRUE(parse_line(kStatus, Args{}).errors.empty());
  EXPECT_EQ(parse_line(kStatus, Args{"a", "b"}).errors.size(), 1u);
  EXPECT_EQ(parse_line(kDown, Args{}).errors.size(), 1u);
  EXPECT_TRUE(parse_line(kDown, Args{"--help"}).errors.empty());
  EXPECT_EQ(parse_line(kStatus, Args{"--watch"}).values.number("watch"), 2);
  EXPECT_EQ(parse_line(kStatus, Args{"--watch", "0.5", "demo"}).values.number("watch"), 0.5);
  EXPECT_EQ(parse_line(kStatus, Args{"--watch", "demo"}).positionals.at(0), "demo");
  EXPECT_EQ(parse_line(kStatus, Args{"--json"}).values.text("o"), "json");
  EXPECT_EQ(parse_line(kLogs, Args{"demo", "-f", "--tail", "3"}).values.on("follow"), true);
}

TEST(Help, EveryCommandHasAnExampleAndNoLongLine) {
  for (const Command& command : commands()) {
    for (const char* topic : {"", "all"}) {
      const std::string text = help_text(command.verb, topic);
      const std::string example = strf("  yeto {}", command.name);
      EXPECT_EQ(text.find(example, text.find("example:\n")) == text.npos, command.purpose.empty())
          << command.name;
      for (const std::string& line : split(text, '\n')) {
        EXPECT_LE(line.size(), 100U) << line;
      }
    }
  }
}

TEST(Help, TheExamplesAreValidCommandLines) {
  for (const Command& command : commands()) {
    const std::string start = strf("  yeto {} ", command.name);
    std::string pending;
    for (const std::string& line : split(command.example, '\n')) {
      pending += line.substr(0, line.find_first_of("\\>"));
      if (line.ends_with('\\')) {
        continue;
      }
      if (const std::string whole = std::exchange(pending, ""); whole.starts_with(start)) {
        const std::regex quoted("'[^']*'");
        Args words = split(std::regex_replace(whole.substr(start.size()), quoted, "text"), ' ');
        std::erase(words, "");
        const ParsedLine parsed = parse_line(command.verb, words);
        EXPECT_EQ(codes(parsed) + joined(parsed.warnings), "") << whole;
      }
    }
  }
}

TEST(Help, LaunchAndShapeFitOneScreenAndNameEveryGroup) {
  for (const Verb verb : {kLaunch, kShape}) {
    const std::string text = help_text(verb);
    EXPECT_LE(std::ranges::count(text, '\n'), 40);
    for (const std::string& topic : help_topics(verb)) {
      EXPECT_NE(text.find(" " + topic, text.find("  --help")), text.npos) << topic;
    }
  }
}

TEST(Help, EveryNameIsInTheFullHelpAndInItsGroup) {
  for (const Verb verb : {kLaunch, kShape, kLearner}) {
    const std::string all = help_text(verb, verb == kLearner ? "" : "all");
    for (const FlagSpec& spec : flag_table()) {
      const std::string group = (spec.verbs & verb) != 0 ? help_text(verb, spec.section) : "";
      EXPECT_NE(all.find(group), all.npos) << spec.section;
      for (const std::string& name : group.empty() ? Args{} : names_of(spec)) {
        EXPECT_TRUE(spec.is_hidden || group.find("-" + name) != group.npos) << name;
      }
    }
  }
  EXPECT_EQ(help_text(kLaunch, "lora").find("--quorum"), std::string::npos);
}

TEST(Help, LeadsWithTheUsualNames) {
  const std::string all = help_text(kLaunch, "all");
  for (const char* names : {"--name, --cluster-prefix NAME", "--lr, --inner-lr, --learning-rate",
                            "--max-steps, --local-steps, --max-train-steps N"}) {
    EXPECT_NE(all.find(strf("\n  {}", names)), all.npos) << names;
  }
  for (const std::string& name : split(
           "name lr max-steps data-columns val-data training-mode branch-from budget wait", ' ')) {
    EXPECT_NE(help_text(kLaunch).find(strf("\n  --{} ", name)), std::string::npos) << name;
  }
}

TEST(Help, AnUnknownGroupIsTheOnlyError) {
  EXPECT_EQ(launch({"--help", "lora"}).help_topic, "lora");
  const ParsedLine line = launch({"--help", "lroa"});
  EXPECT_FALSE(line.help);
  ASSERT_EQ(codes(line), "E_USAGE--help");
  EXPECT_TRUE(line.errors[0].hints.at(0).starts_with("use one of run, model, data"));
  EXPECT_EQ(launch({"-h", "lr"}).errors.at(0).hints.at(0), "--lr is in the group training");
  EXPECT_TRUE(parse_line(kLogs, Args{"--help", "demo"}).help);
}

TEST(Flags, EditDistanceCountsSwaps) {
  EXPECT_EQ(edit_distance("loacl", "local"), 1u);
  EXPECT_EQ(edit_distance("", "abc"), 3u);
  EXPECT_EQ(edit_distance("same", "same"), 0u);
}

}  // namespace
}  // namespace yeto::config
