// SPDX-License-Identifier: Apache-2.0
// Goal: a file says what a line says, and what is wrong in it is named by its place.
// Method: the name of each "file" is its text, with | for the end of a line.
#include "yeto/config/config.h"
#include "yeto/base/sanitizers_testing.h"

#include <gtest/gtest.h>

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/rng.h"
#include "yeto/base/words.h"

namespace yeto::config {
namespace {

using Words = std::vector<std::string>;

Result<std::string> own_name(const std::string& name) {
  std::string text = name;
  std::replace(text.begin(), text.end(), '|', '\n');
  return text;
}

TEST(Config, C3TheLineWinsThenTheLaterFileThenTheDefault) {
  const Words args = {
      "--seed=3", "--no-dora",
      "--config", "gpu: g|model: m|data: [a, b]|seed: 1|lora:|  lora_r: 2|  dora: true",
      "--config", R"({"data": "c", "tokens": "3k", "rslora": true})"};
  const ParsedLine line = parse_line(kLaunch, args, own_name);
  ASSERT_TRUE(line.errors.empty()) << line.errors.front().text();
  Words found;
  for (const FlagName name :
       FlagNames{"seed", "dora", "data", "lora-r", "tokens", "rslora", "seq-len"}) {
    found.push_back(line.values.text(name) + " " + line.values.find(name)->origin);
  }
  EXPECT_EQ(found, (Words{"3 argv", "false argv", "c config", "2 config", "3000 config",
                          "true config", "2048 default"}));
  EXPECT_TRUE(line.values.given("lora-r"));
}

TEST(Config, C3VariablesOfTheTableComeAfterFiles) {
  const ReadVariable all_set = [](const std::string& name) { return name; };
  const auto store = [&](const Words& args) {
    const Setting found =
        parse_line(kStatus, args, own_name, all_set).values.all().at("control-store");
    return found.text + " " + found.origin;
  };
  EXPECT_EQ(store({}), "YETO_CONTROL_STORE env");
  EXPECT_EQ(store({"--config=control-store: f|lora-r: 8"}), "f config");
  EXPECT_EQ(store({"--config=control-store: f", "--control-store=a"}), "a argv");
  const FlagValues launch = parse_line(kLaunch, Words{}, own_name, all_set).values;
  EXPECT_TRUE(
      print_config(kLaunch, launch)
          .starts_with("control-store: \"YETO_CONTROL_STORE\"\n"
                       "wandb-project: \"WANDB_PROJECT\"\nwandb-entity: \"WANDB_ENTITY\"\n\n"));
  for (const FlagSpec& spec : flag_table()) {
    EXPECT_TRUE(spec.variable.empty() || spec.type == FlagType::kText) << spec.name;
  }
}

TEST(Config, C4NoFileEndsAnything) {
  EXPECT_EQ(parse_config(kSweep, "terminate: true\nany-owner: true\nrun: a", "f").errors.size(),
            2U);
  EXPECT_EQ(parse_config(kDown, "discard-artifact: true", "f").errors.size(), 1U);
}

TEST(Config, C4EachMistakeHasItsPlaceAndNoSecretIsRepeated) {
  const std::vector<Words> cases = {
      {"seed: 1|lora-rr: 8", "f:2:1", "did you mean lora-r"},
      {"lora-r: 1|group:|  lora_r: 2", "f:3:3", "first on line 1"},
      {"seed: many", "f:1:7", "not a whole number"},
      {"lora-r: 0", "f:1:9", "is out of range"},
      {"dora: 2", "f:1:7", "neither true nor false"},
      {"seed: [1, 2]", "f:1:1", "takes one value"},
      {"seed:", "f:1:1", "has no value"},
      {"yes: true", "f:1:1", "on the command line"},
      {"config: other.yaml", "f:1:1", "on the command line"},
      {"hf_token: hunter2", "f:1:1", "keep secrets out"},
      {"seed: BEGIN PRIVATE KEY hunter2", "f:1:7", "a private key"},
      {"a: &x|  b: *x", "f:2:6", "aliases"},
      {"seed: 1|---|seed: 2", "f:2:1", "second document"},
      {"data: [[a]]", "f:1:8", "cannot be lists or maps"},
      {"data: [{a: b}]", "f:1:8", "cannot be lists or maps"},
      {"--seed 1", "f:1:1", "not a map"},
      {",", "f:1:1", "NAME: VALUE"},
      {"betas: [0.9, 0.9, 0.9]", "f:1:9", "0.9,0.9,0.9"},
      {"group:|\tlora-r: 8", "f:2:", "line 2 has a tab in its indentation"},
      {"epochs:\u00a02|seed: 1", "f:2:", "line 1 has a no-break space"},
      {"```yaml|seed: 1|```", "f:", "line 1 has a Markdown code fence"},
      {"\u200bseed: 1", "f:1:1", "line 1 has a zero-width space"},
  };
  for (const Words& one : cases) {
    const Config config = parse_config(kLaunch, *own_name(one[0]), "f");
    ASSERT_EQ(config.errors.size(), 1U) << one[0];
    const std::string text = config.errors[0].text();
    EXPECT_TRUE(text.starts_with("error[E_CONFIG]: " + one[1])) << text;
    EXPECT_NE(text.find(one[2]), std::string::npos) << text;
    EXPECT_EQ(text.find("hunter2"), std::string::npos);
  }
}

TEST(Config, ListsAndBooleansMeanWhatTheCommandLineSays) {
  const Config config = parse_config(kLaunch,
                                     "betas: [0.8, 0.95]\ngpu:\n- local:1xcpu\n- "
                                     "local:2xcpu\ntrain-modules: [embed_tokens, lm_head]\n"
                                     "packing: false\ngradient-checkpointing: True\noutput: no",
                                     "f");
  ASSERT_TRUE(config.errors.empty()) << config.errors.front().text();
  EXPECT_EQ(config.values.text("betas"), "0.8,0.95");
  EXPECT_EQ(config.values.text("gpu"), "local:1xcpu,local:2xcpu");
  EXPECT_EQ(config.values.text("train-modules"), "embed_tokens,lm_head");
  EXPECT_EQ(config.values.text("packing"), "off");
  EXPECT_EQ(config.values.text("gradient-checkpointing"), "on");
  EXPECT_EQ(config.values.text("output"), "no");
}

TEST(Config, AnInvisibleCharacterInAValueGetsAWarning) {
  const Words args = {"--config", "f"};
  const ParsedLine line = parse_line(kLaunch, args, [](const std::string&) -> Result<std::string> {
    return "# a\u00a0comment\noutput: my\u00a0folder\n";
  });
  EXPECT_EQ(line.warnings,
            Words{"f: line 2 has a no-break space (U+00A0); replace it with a space"});
}

TEST(Config, FilesOfOtherEditorsAndEmptyOnesAreRead) {
  EXPECT_EQ(parse_config(kLaunch, "\xef\xbb\xbf---\r\nseed: 4\r\n", "f").values.text("seed"), "4");
  EXPECT_EQ(parse_config(kLaunch, "epochs: 2\rseed: 4\r", "f").values.text("seed"), "4");
  EXPECT_TRUE(parse_config(kLaunch, "# nothing\n", "f").errors.empty());
}

TEST(Config, AVerbTakesItsPartOfALaunchsFile) {
  const Config config = parse_config(kDataPreview, "data: a\nlora-r: 8", "f");
  EXPECT_TRUE(config.errors.empty());
  EXPECT_TRUE(config.values.has("data"));
  EXPECT_FALSE(config.values.has("lora-r"));
}

// About half of all flags, each with a value that it takes.
Words random_line(Rng& rng) {
  Words out = {"--print-config"};
  for (const FlagSpec& spec : flag_table()) {
    if ((spec.verbs & kLaunch) == 0 || !is_config_key(spec) || rng.below(2) == 0) {
      continue;
    }
    if (spec.type == FlagType::kBool) {
      out.push_back(strf("--{}{}", rng.below(2) == 0 ? "no-" : "", spec.name));
      continue;
    }
    Words values = split(
        strf("1|64|0.5|1e-3|8k|2GB|5%|0.8,0.9|null|~|a: #b|\"ü\\| [x\n|{}", spec.choices), '|');
    std::erase_if(values, [&](const std::string& text) { return !check_value(spec, text); });
    for (int i = 0; i < (spec.repeats ? 2 : 1) && !values.empty(); ++i) {
      out.push_back(strf("--{}={}", spec.name, values[rng.below(values.size())]));
    }
  }
  return out;
}

TEST(Config, C4WhatIsPrintedIsReadBackAsTheSameRun) {
  Rng rng(1);
  for (int turn = 0; turn < search_size(100, 5); ++turn) {
    const ParsedLine line = parse_line(kLaunch, random_line(rng));
    ASSERT_TRUE(line.errors.empty()) << line.errors.front().text();
    std::string file = print_config(kLaunch, line.values);
    std::replace(file.begin(), file.end(), '\n', '|');
    const ParsedLine back =
        parse_line(kLaunch, Words{"--print-config", "--config=" + file}, own_name);
    ASSERT_TRUE(back.errors.empty()) << back.errors.front().what;
    EXPECT_EQ(back.values.all().size(), line.values.all().size() + 1);
    for (const auto& [name, setting] : line.values.all()) {
      EXPECT_EQ(back.values.text(FlagName::unchecked(name)), setting.text) << name;
      EXPECT_EQ(back.values.given(FlagName::unchecked(name)),
                line.values.given(FlagName::unchecked(name)))
          << name;
    }
  }
}

TEST(Config, P1TheArgumentsOfAPlanGiveTheSameRun) {
  Rng rng(2);
  for (int turn = 0; turn < search_size(200); ++turn) {
    const ParsedLine shape = parse_line(kShape, random_line(rng));
    Words words = launch_arguments(shape.values);
    words.emplace_back("--print-config");
    const ParsedLine launch = parse_line(kLaunch, words);
    ASSERT_TRUE(shape.errors.empty() && launch.errors.empty()) << turn;
    ASSERT_EQ(print_config(kLaunch, launch.values), print_config(kShape, shape.values));
  }
}

}  // namespace
}  // namespace yeto::config
