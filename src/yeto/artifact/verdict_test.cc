// SPDX-License-Identifier: Apache-2.0
#include "yeto/artifact/verdict.h"

#include <gtest/gtest.h>

namespace yeto::artifact {
namespace {

RowScores rows_around(double mean, ScoreBasis basis = {"rows"}) {
  return {std::move(basis), {{mean - 0.01, 1}, {mean, 1}, {mean + 0.01, 1}}};
}

std::string verdict_name(const HeldoutScores& scores) { return verdict_of(scores).name(); }

TEST(Verdict, AMissingScoreIsNeverTakenForAGoodOne) {
  const MetricScores low = {{"loss", rows_around(1)}}, high = {{"loss", rows_around(2)}};
  EXPECT_EQ(verdict_name({"loss", low, high}), "better");
  EXPECT_EQ(verdict_name({"loss", low, low}), "no different");
  EXPECT_EQ(verdict_name({"loss", high, low}), "worse");
  EXPECT_FALSE(verdict_of(HeldoutScores{"loss", {}, low}).may_publish());
  EXPECT_FALSE(verdict_of(HeldoutScores{"loss", low, {}}).may_publish());

  MetricScores rewarded = high;
  rewarded["reward"] = rows_around(0.5);
  EXPECT_EQ(verdict_name({"reward", low, rewarded}), "worse");
  EXPECT_EQ(verdict_name({"reward", rewarded, low}), "better");
  EXPECT_EQ(verdict_name({"reward", high, low}), "worse");
  EXPECT_NE(verdict_of(HeldoutScores{"reward", low, high}).exit_code(), 0);
}

TEST(Verdict, ScoresOfOtherRowsOrOnAnotherScaleAreNotCompared) {
  const auto against = [](ScoreBasis start) {
    return verdict_name({"loss",
                         {{"loss", rows_around(2, {"rows", "scale"})}},
                         {{"loss", rows_around(1, std::move(start))}}});
  };
  EXPECT_EQ(against({"rows", "scale"}), "worse");
  EXPECT_EQ(against({"rows"}), "worse") << "of an earlier release";
  EXPECT_EQ(against({"rows", "other"}), "unknown");
  EXPECT_EQ(against({"other", "scale"}), "unknown");
  EXPECT_EQ(against({""}), "unknown");
}

TEST(Verdict, OnlyARunWithValidationDataNeedsAScoreToBePublished) {
  Manifest manifest;
  EXPECT_TRUE(verdict_of(manifest).may_publish());
  manifest.recipe["val_rows"].text = "8";
  EXPECT_FALSE(verdict_of(manifest).may_publish());
  set_verdict(manifest, {Verdict::Outcome::kWorse, "it [rose](x)", false});
  EXPECT_TRUE(verdict_of(manifest).is_worse());
  EXPECT_EQ(verdict_of(manifest).reason, "it rosex");
}

}  // namespace
}  // namespace yeto::artifact
