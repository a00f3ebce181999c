// SPDX-License-Identifier: Apache-2.0
// A flag that has no effect is accepted with a warning.
#include "yeto/config/conditions.h"

#include <gtest/gtest.h>

#include <set>

#include "yeto/base/format.h"
#include "yeto/base/words.h"

namespace yeto::config {
namespace {

std::string warnings_of(Verb verb, const std::string& line) {
  std::vector<std::string> words = split("--help " + line, ' ');  // --help waives required flags.
  std::erase(words, "");
  const ParsedLine parsed = parse_line(verb, words);
  return parsed.errors.empty() ? joined(parsed.warnings) : parsed.errors[0].text();
}

struct ConditionCase {
  Verb verb;
  const char* flags;  // Each is tried on its own.
  const char* without_effect;
  const char* reason;
  const char* with_effect;
};

constexpr const char* kNoValidation = "without --val-data, --val-rows or --val-fraction";
constexpr ConditionCase kConditionCases[] = {
    {kLaunch,
     "--lora-r=16 --lora-rank=8 --lora-alpha=8 --lora-dropout=0.1 --lora-targets=attention "
     "--lora-expert-r=0 --rslora --dora --train-modules=lm_head --freeze-stop-tokens",
     "--tuning=full", "with --tuning full", ""},
    {kLaunch, "--nf4-double=off", "", "with --base-quantization none", "--load-in-4bit"},
    {kLaunch, "--min-lr-ratio=0", "--schedule=constant", "with --schedule constant", ""},
    {kLaunch, "--decay-share=5", "", "with --schedule cosine", "--schedule=wsd"},
    {kLaunch, "--warmup=5 --warmup-ratio=0.1", "--warmup-steps=9",
     "with --warmup-steps 9 and without --conventions", ""},
    {kLaunch, "--adam-epsilon=0.1", "--optimizer=sgd", "with --optimizer sgd", ""},
    {kLaunch, "--grad-accum=2", "--batch-tokens=99", "with --batch-tokens 99", ""},
    {kLaunch, "--min-global-batch-size=8", "--grad-accum=2", "with --grad-accum 2", ""},
    {kLaunch, "--nf4-experts=off", "", "with --base-quantization none", "--base-quantization=nf4"},
    {kLaunch, "--keep-empty --train-reasoning=no --train-tool-calls=no", "--train-on=all",
     "with --train-on all", ""},
    {kLaunch, "--train-reasoning=no", "--reasoning=strip", "with --reasoning strip", ""},
    {kLaunch, "--val-seed=1", "--val-data=v", "without --val-rows or --val-fraction",
     "--val-rows=2"},
    {kLaunch, "--eval-rows=9 --eval-every=10 --keep-best=1", "", kNoValidation,
     "--val-fraction=0.1"},
    {kLaunch, "--eval-steps=9 --best-metric=loss", "", kNoValidation, "--val-rows=2"},
    {kLaunch, "--keep-best=1", "--val-data=v --eval-every=0", "with --eval-every 0",
     "--val-data=v"},
    {kLaunch, "--save-total-limit=2", "", "without --save-steps or --save-epochs",
     "--save-steps=5"},
    {kLaunch, "--grace-ms=1", "--quorum=all", "with --quorum all", ""},
    {kLaunch, "--grace-ms=1", "--lockstep", "with --lockstep", "--no-lockstep"},
    {kLaunch, "--grace-ms=1", "--roster=fixed", "with --roster fixed", ""},
    {kLaunch,
     "--fragments=2 --sync-interval-steps=2 --pipeline=1 --outer=sgd --outer-lr=1 "
     "--outer-momentum=0.5 --weights=equal --merge-alpha=0.5",
     "--exchange=gradients", "with --exchange gradients", "--exchange=auto"},
    {kLaunch, "--correction=heloco", "--outer=sgd", "with --outer sgd", ""},
    {kLaunch, "--delta-reference=blended", "", "with --merge-alpha 0", "--merge-alpha=0.5"},
    {kLaunch, "--checkpoint-every=5", "--durability=commit --data-sharding=static",
     "with --durability commit and --data-sharding static", "--durability=commit"},
    {kLaunch, "--max-recoveries=1", "--no-island-relaunch", "with --no-island-relaunch", ""},
    {kLaunch, "--max-recoveries=1", "--recover-timeout=0", "with --recover-timeout 0", ""},
    {kLaunch, "--wandb-project=p --wandb-entity=e --wandb-mode=offline", "", "without --wandb",
     "--wandb"},
    {kLaunch, "--keep-abandoned", "--keep", "with --keep", ""},
    {kLaunch,
     "--rl-eval-every=1 --rl-eval-samples=1 --rl-eval-temperature=1 --rl-eval-top-p=1 "
     "--rl-eval-top-k=1",
     "--training-mode=rl", kNoValidation, "--training-mode=rl --val-rows=2"},
    {kLaunch, "--rl-env-arg=a=1", "--training-mode=rl",
     "without --rl-env, --custom-generate-function-path or --tool-config-path",
     "--training-mode=rl --rl-env=a:b"},
    {kLaunch, "--rl-agent-address=10.0.0.1", "--training-mode=rl",
     "without --custom-agent-function-path, --custom-generate-function-path or --rl-env",
     "--training-mode=rl --custom-agent-function-path=a:b"},
    {kLaunch, "--rl-max-turns=1 --rl-episode-timeout=1 --rl-keep-reasoning", "--training-mode=rl",
     "without --custom-agent-function-path, --custom-generate-function-path, --tool-config-path or "
     "--rl-env",
     "--training-mode=rl --rl-env=a:b"},
    {kLaunch, "--rl-elastic", "--training-mode=rl", "without --rl-rollout-gpus",
     "--training-mode=rl --rl-rollout-gpus=1"},
    {kLaunch, "--resolution=64", "--model-kind=diffusion --height=64 --width=64",
     "with --height 64", "--model-kind=diffusion"},
    {kLaunch, "--diffusion-min-snr-gamma=1", "--model-kind=diffusion",
     "with --diffusion-loss-weighting none",
     "--model-kind=diffusion --diffusion-loss-weighting=min-snr"},
    {kLaunch, "--sample-every=1 --sample-steps=1 --sample-guidance=1", "--model-kind=diffusion",
     "without --sample-prompt", "--model-kind=diffusion --sample-prompt=a"},
    {kShape, "--min-score=3", "--skip-capacity-check", "with --skip-capacity-check", ""},
    {kShape, "--min-score=3", "--offline", "with --offline", ""},
    {kShape, "--lora-r=8", "--tuning=full", "with --tuning full", ""},
    {kLearner, "--lora-r=8", "--tuning=full", "with --tuning full", ""},
    {kLearner,
     "--fragments=2 --matrix-merge=avg --streams=1 --max-alone=9 "
     "--run-id=r --token-file=f --tls-cert=f --tls-key=f --tls-ca=f --insecure",
     "", "without --syncer", "--syncer=a:1"},
    {kLearner, "--sample-rows --only-data", "", "without --check", "--check"},
    {kDataBuild, "--val-seed=1", "", "without --val-rows or --val-fraction", "--val-rows=2"},
    {kSweep, "--older-than=1h --any-owner", "", "without --terminate", "--terminate"},
    {kDoctor, "--on-demand", "", "without --gpu", "--gpu=aws:1xl4"},
    {kDoctor, "--backend=mlx", "", "without --self-test", "--self-test"},
    {kMerge, "--llama-cpp=l --gguf-check=1", "--adapter=a --out=o", "without --gguf",
     "--adapter=a --out=o --gguf=f16"},
};

TEST(Conditions, EveryConditionalFlagWarnsOnlyWhereItHasNoEffect) {
  std::set<const FlagSpec*> covered;
  for (const ConditionCase& one : kConditionCases) {
    for (const std::string& flag : split(one.flags, ' ')) {
      const std::string name = flag.substr(0, flag.find('='));
      EXPECT_EQ(warnings_of(one.verb, strf("{} {}", flag, one.without_effect)),
                strf("{} has no effect {}", name, one.reason));
      EXPECT_EQ(warnings_of(one.verb, strf("{} {}", flag, one.with_effect)), "");
      covered.insert(find_flag(one.verb, name.substr(2)));
    }
  }
  for (const FlagSpec& spec : flag_table()) {  // fleet/spec tests the conditions on the fleet.
    EXPECT_EQ(covered.contains(&spec), !spec.only_with.empty() && !spec.only_with.starts_with('@'))
        << spec.name;
  }
}

TEST(Conditions, AFlagOfAnotherKindOfJobNamesThatKind) {
  EXPECT_EQ(warnings_of(kLearner, "--rl-rounds=1"),
            "--rl-rounds has no effect without --training-mode rl");
  EXPECT_EQ(warnings_of(kDataCheck, "--fps=8 --model-kind=causal-lm"),
            "--fps has no effect without --model-kind diffusion");
  EXPECT_EQ(warnings_of(kDataCheck, "--fps=8 --model-kind=diffusion"), "");
}

TEST(Conditions, DefaultsAndSwitchesThatAreOffGetNoWarning) {
  EXPECT_EQ(warnings_of(kLaunch, "--tuning=full --no-dora --fragments=2"), "");
}

TEST(Conditions, ALearnerThatWasLaunchedDoesNotWarnAboutForwardedValues) {
  const FlagValues values = parse_line(kLaunch, split("--tuning=full --warmup=0.5", ' ')).values;
  const std::string forwarded = joined(forward_argv(values, kToLearner));
  EXPECT_NE(forwarded.find("--lora-r=16"), std::string::npos);
  EXPECT_EQ(warnings_of(kLearner, forwarded + " --run-dir=run"), "");
}

}  // namespace
}  // namespace yeto::config
