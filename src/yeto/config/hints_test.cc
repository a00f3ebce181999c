// SPDX-License-Identifier: Apache-2.0
// What users of TRL, Axolotl and SkyPilot type is answered with its equivalent, or with no guess.
#include "yeto/config/hints.h"

#include <gtest/gtest.h>

#include "yeto/base/words.h"
#include "yeto/config/config.h"

namespace yeto::config {
namespace {

TEST(Hints, AFileOfADiffusionTrainerIsRecognizedAsAConfig) {
  for (const auto& [file, text] :
       {std::pair{"set.toml", "[general]\nresolution = 512\n[[datasets]]\n"},
        std::pair{"job.yaml", "job: extension\nconfig:\n  process:\n    - type: sd_trainer\n"}}) {
    const Config config = parse_config(kLaunch, text, file);
    ASSERT_EQ(config.errors.size(), 1U);
    EXPECT_NE(config.errors[0].hints.at(0).find("as --data"), std::string::npos);
  }
}

TEST(Hints, AFlagOrValueOfAnotherToolGetsItsEquivalent) {
  struct Case {
    Verb verb;
    const char* line;
    const char* hint;
  };
  const Case cases[] = {
      {kLaunch, "--bf16", "use --dtype bf16"},
      {kLaunch, "--output-dir out", "use --output"},
      {kLaunch, "--dataset org/name", "use --data "},
      {kLaunch, "--max-seq-length 512", "use --seq-len"},
      {kLaunch, "--warmup-steps 0.1", "use --warmup-ratio"},
      {kLaunch, "--max-grad-norm 0", "cannot be turned off"},
      {kLaunch, "--lr-scheduler-type warmup_stable_decay", "use --schedule wsd"},
      {kLaunch, "--lr-scheduler-type cosine_with_restarts", "no such schedule"},
      {kLaunch, "--optimizer paged_adamw_8bit", "use adamw-8bit"},
      {kLaunch, "--optimizer adamw_torch_fused", "use adamw"},
      {kLaunch, "--per_device_train_batch_size 4", "use --micro-batch-size"},
      {kLaunch, "--model_name_or_path m", "use --model"},
      {kLaunch, "--optim adamw_torch", "use --optimizer"},
      {kLaunch, "--save_strategy epoch", "use --save-steps N or --save-epochs N"},
      {kLaunch, "--eval_strategy steps", "use --eval-steps N"},
      {kLaunch, "--eval-every 100", "use --eval-steps 100"},
      {kLaunch, "--eval-every 500", "use --eval-steps 500"},
      {kLaunch, "--load-in-8bit", "use --load-in-4bit"},
      {kLaunch, "--dataset_config set.toml", "--data dataset.toml"},
      {kLaunch, "--reg_data_dir reg", "#reg=true"},
      {kLaunch, "--min_snr_gamma 5", "--diffusion-loss-weighting min-snr"},
      {kLaunch, "--timestep_sampling sigmoid", "logit-normal with --flow-shift 1"},
      {kLaunch, "--use-spot", "use --spot"},
      {kLaunch, "--num-nodes 2", "use --gpu"},
      {kLaunch, "--kl-coef 0.04", "use --rl-kl-coef"},
      {kLaunch, "--advantage-estimator grpo", "use --rl-algorithm"},
      {kLaunch, "--model m --data d actor_rollout_ref.rollout.n=8", "use --n-samples-per-prompt"},
      {kLaunch, "--rl-algoritm grpo", "did you mean --rl-algorithm"},
      {kLaunch, "-c demo", "use --name"},
      {kLaunch, "--learning-rte 1", "did you mean --learning-rate"},
      {kLaunch, "run.yaml", "use yeto launch --config run.yaml"},
      {kLearner, "--output-dir out", "use --out-dir"},
      {kMerge, "--output out", "use --out"},
      {kExport, "demo --output out", "use --out"},
  };
  for (const Case& one : cases) {
    const ParsedLine line = parse_line(one.verb, split(one.line, ' '));
    const FlagError& first = line.errors.at(0);
    EXPECT_NE(first.hints.at(0).find(one.hint), std::string::npos) << first.text();
    EXPECT_EQ(first.why.find("it is a flag of"), std::string::npos) << first.text();
    for (const FlagError& error : std::span(line.errors).subspan(1)) {
      EXPECT_TRUE(error.what.ends_with("is missing") || error.what.starts_with("yeto merge needs"))
          << error.text();
    }
  }
  EXPECT_EQ(parse_line(kLaunch, split("run.yaml", ' ')).errors.size(), 1U);
}

TEST(Hints, ANameThatOnlyLooksAlikeIsNotSuggested) {
  for (const char* name :
       {"dataloader-pin-memory", "max-tokens", "log-level", "label-smoothing-factor"}) {
    EXPECT_EQ(joined(similar_flags(kLaunch, name)), "") << name;
  }
}

TEST(Hints, EachKeyOfAnAxolotlFileGetsItsOwn) {
  const Config config = parse_config(kLaunch, R"(base_model: org/name
load_in_4bit: true
datasets:
  - path: org/rows
    type: {roles: [user, assistant], field: }
  - path: org/more
adapter: qlora
sequence_len: 4096
lora_target_modules:
  - q_proj
  - v_proj
num_epochs: 3
optimizer: adamw_bnb_8bit
special_tokens:
  pad_token: <pad>
)",
                                     "f");
  const std::vector<std::pair<int, const char*>> expected = {{1, "use --model"},
                                                             {3, "use --data "},
                                                             {7, "use --tuning lora"},
                                                             {8, "use --seq-len"},
                                                             {12, "use --epochs"},
                                                             {13, "use adamw-8bit"},
                                                             {15, "the architecture, tokenizer"}};
  ASSERT_EQ(config.errors.size(), expected.size());
  for (std::size_t i = 0; i < expected.size(); ++i) {
    const FlagError& error = config.errors[i];
    EXPECT_EQ(error.place.value_or(FilePlace{}).line, expected[i].first) << error.text();
    EXPECT_TRUE(error.hints.at(0).starts_with(expected[i].second)) << error.text();
  }
  EXPECT_EQ(config.values.text("lora-targets"), "q_proj,v_proj");
}

TEST(Hints, ACommandOfAnotherToolGetsItsEquivalent) {
  EXPECT_TRUE(hint_for_command("cancel").starts_with("use yeto stop-run NAME"));
  EXPECT_TRUE(hint_for_command("stop").starts_with("use yeto stop-run NAME"));
  EXPECT_EQ(hint_for_command("train"), "use yeto launch");
  EXPECT_EQ(hint_for_command("lanuch"), "did you mean yeto launch");
  EXPECT_EQ(hint_for_command("deploy"), "yeto --help lists the commands");
}

}  // namespace
}  // namespace yeto::config
