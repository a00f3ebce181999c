// SPDX-License-Identifier: Apache-2.0
// The rules that need no planner. ops/launch/random_jobs_test.cc resolves whole jobs.
#include "yeto/fleet/resolve/resolve.h"

#include <gtest/gtest.h>

#include "yeto/base/words.h"

namespace yeto::fleet {
namespace {

FlagValues launch_line(const std::string& words) {
  return config::parse_line(config::kLaunch, split("--model=m --data=d " + words, ' ')).values;
}

TEST(Resolve, AnOutputInABucketGivesARentedRunItsControlStore) {
  const FlagValues flags = launch_line("--gpu=aws:1xl4 --output=s3://bucket/result");
  const Outcome<Resolved> run = resolve(flags, {}, Stage::kPlanner);
  ASSERT_TRUE(run);
  EXPECT_EQ(run->record.run_spec().places.control.root(), Place("s3://bucket"));
  EXPECT_EQ(run->record.flags.find("control-store")->origin, "rule");
}

TEST(Resolve, ABucketThatFailedItsTestIsNoControlStore) {
  Facts facts;
  facts.control_store = Status(fail(ErrorCode::kPermission, "access is denied"));
  const FlagValues flags = launch_line("--gpu=aws:1xl4 --output=s3://bucket/result");
  const Outcome<Resolved> run = resolve(flags, facts, Stage::kPlanner);
  ASSERT_TRUE(run);
  EXPECT_FALSE(run->record.has_control_store());
}

TEST(Resolve, TheFlagsThatRepeatARunHaveItsAutomaticValuesButNotItsOutput) {
  RunRecord record;
  record.flags = launch_line("--gpu=local:1xcpu --output=/result");
  record.flags.set("inner-lr", {"0.00042", "", "rule"});
  record.flags.set("freeze-stop-tokens", {"true", "", "rule"});
  const FlagValues repeated = repeating_flags(record);
  EXPECT_TRUE(repeated.given("inner-lr"));
  EXPECT_EQ(repeated.text("inner-lr"), "0.00042");
  EXPECT_TRUE(repeated.given("freeze-stop-tokens"));
  EXPECT_FALSE(repeated.given("output"));
}

TEST(Resolve, TheFlagsThatRepeatAnRlRunHaveItsWarmupAndPolicyAge) {
  RunRecord record;
  record.flags = launch_line("--gpu=local:1xcpu --training-mode=rl --reward-function=math");
  record.flags.set("inner-lr", {"1e-05", "", "rule"});
  record.flags.set("rl-max-policy-age", {"0", "", "rule"});
  const FlagValues repeated = repeating_flags(record);
  EXPECT_TRUE(repeated.given("warmup-steps"));
  EXPECT_TRUE(repeated.given("rl-max-policy-age"));
}

}  // namespace
}  // namespace yeto::fleet
