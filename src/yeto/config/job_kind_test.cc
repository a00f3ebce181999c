// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/job_kind.h"

#include <gtest/gtest.h>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/conditions.h"
#include "yeto/config/shared_rules.h"

namespace yeto::config {
namespace {

ParsedLine job_line(Verb verb, const std::string& line) {
  return parse_line(verb, split("--model=m --data=d " + line, ' '));
}

constexpr std::string_view kDiffusionRlLine =
    "--training-mode=rl --model-kind=diffusion --reward-function=r.py:f";

std::string kind_refusal(Verb verb, const std::string& line) {
  const ParsedLine parsed = job_line(verb, line);
  const auto errors = parsed.errors.empty() ? kind_conflicts(verb, parsed.values) : parsed.errors;
  return errors.empty() ? "" : strf("{}: {}", errors[0].what, joined(errors[0].hints));
}

TEST(JobKind, ARunHasNoFlagsOfOtherKindsAndItsLearnerTakesAllThatItHas) {
  for (const JobKind& kind : job_kinds()) {
    const std::string line =
        kind.bit == kDiffusionRl ? std::string(kDiffusionRlLine) : selection_of(kind.bit);
    const FlagValues values = job_line(kLaunch, line).values;
    EXPECT_EQ(kind_of(values).name, kind.name);
    for (const FlagSpec& spec : flag_table()) {
      if ((spec.verbs & kLaunch) != 0 && !spec.preset.empty() && !spec.selects_kind()) {
        EXPECT_NE(values.has(spec.name), spec.is_foreign_to(kind)) << spec.name;
      }
    }
    const ParsedLine learner = parse_line(kLearner, forward_argv(values, kToLearner));
    EXPECT_TRUE(learner.errors.empty() && kind_conflicts(kLearner, learner.values).empty())
        << kind.name;
  }
}

TEST(JobKind, AFlagThatTheKindDoesNotTakeIsRefused) {
  const std::pair<const char*, const char*> cases[] = {
      {"--beta=0.1", "--beta needs --training-mode dpo or kto"},
      {"--training-mode=rl --beta=0.04", "use --rl-kl-coef"},
      {"--training-mode=kto --loss-type=ipo", "--loss-type needs --training-mode dpo:"},
      {"--training-mode=dpo --desirable-weight=2", "needs --training-mode kto"},
      {"--training-mode=dpo --num-generations=2", "--num-generations needs --training-mode rl"},
      {"--training-mode=dpo --island-backend=my.own", "does not support --training-mode dpo"},
      {"--training-mode=dpo --model-kind=diffusion", "dpo does not apply to diffusion models"},
      {"--training-mode=rl --eval-every=5", "does not apply to RL: use --rl-eval-every"},
      {"--model-kind=diffusion --max-length=64", "--max-length does not apply to diffusion"},
      {"--model-kind=diffusion --training-mode=rl", "RL needs a reward"},
      {"--model-kind=diffusion --reward-function=r.py:f", "needs --training-mode rl"},
      {"--model-kind=diffusion --width=64", "must be given together"}};
  for (const auto& [line, wanted] : cases) {
    EXPECT_NE(kind_refusal(kLaunch, line).find(wanted), std::string::npos)
        << kind_refusal(kLaunch, line);
  }
  EXPECT_NE(kind_refusal(kDataCheck, "--training-mode=rl"), "");
  EXPECT_EQ(kind_refusal(kLaunch, strf("{} --flip-aug", kDiffusionRlLine)),
            "--flip-aug does not apply to RL of diffusion models: remove it");
  EXPECT_EQ(kind_refusal(kDataCheck, "--training-mode=kto"), "");
  EXPECT_EQ(kind_refusal(kLaunch, "--model-kind=diffusion --seq-len=2048 --no-dora"), "");
  EXPECT_EQ(kind_refusal(kLearner, "--training-mode=rl --log-every=1"), "");
  EXPECT_EQ(kind_refusal(kLearner, "--rl-rounds=1"), "");
}

}  // namespace
}  // namespace yeto::config
