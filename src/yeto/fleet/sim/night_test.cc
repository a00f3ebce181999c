// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/sim/night.h"

#include <gtest/gtest.h>

#include <set>

namespace yeto::fleet::sim {
namespace {

constexpr std::uint64_t kSeeds = 400;

bool is_found(Violation violation, const Options& options) {
  for (std::uint64_t seed = 1; seed <= kSeeds; ++seed) {
    if (!simulate(scenario_of(seed), options).violations.at(violation).empty()) {
      return true;
    }
  }
  return false;
}

TEST(Overnight, EveryNightKeepsTheRules) {
  std::set<int> exits;
  for (std::uint64_t seed = 1; seed <= kSeeds; ++seed) {
    const Scenario scenario = scenario_of(seed);
    const Outcome outcome = simulate(scenario);
    for (const std::string& violation : outcome.violations) {
      EXPECT_EQ(violation, "") << scenario.text();
    }
    exits.insert(outcome.exit.value_or(-1));
  }
  for (const int exit : {-1, 0, 6, 8, 65}) {
    EXPECT_TRUE(exits.contains(exit)) << "no night has ended with " << exit;
  }
}

TEST(Overnight, ASeedReplaysExactly) {
  const std::string journal = simulate(scenario_of(7), {.keep_journal = true}).journal;
  EXPECT_NE(journal, "");
  EXPECT_EQ(simulate(scenario_of(7), {.keep_journal = true}).journal, journal);
}

TEST(Overnight, TheChecksNoticeABrokenController) {
  EXPECT_TRUE(is_found(kResultLost, {.reports_cuts = false}));
  EXPECT_TRUE(is_found(kResultLost, {.reports_unsaved_bytes = false}));
  EXPECT_TRUE(is_found(kOutageNotSurvived, {.waits_for_stock = false}));
  EXPECT_TRUE(is_found(kUnboundedBill, {.core = {.stall_timeout = 4 * kHour}}));
  EXPECT_TRUE(is_found(kUntrueStatus, {.core = {.stall_timeout = 4 * kHour}}));
  EXPECT_TRUE(is_found(kFalseStall, {.core = {.stall_timeout = 2 * kMinute}}));
}

TEST(Overnight, RolloutIslandsAreNotPaidWhileTheTrainerWaitsForStock) {
  Scenario scenario = scenario_of(3);
  ASSERT_EQ(scenario.job, Job::kRlDecoupled);
  scenario.faults = {{Cause::kNoStock, 2 * kHour, 8 * kHour, false, true, 0, ""}};
  const Outcome outcome = simulate(scenario, {.keep_journal = true});
  EXPECT_EQ(outcome.exit, 0);
  EXPECT_NE(outcome.journal.find("released until"), std::string::npos) << outcome.journal;
  EXPECT_LT(outcome.paid_node_time - outcome.useful_node_time, scenario.islands() * 3 * kHour);
}

TEST(Overnight, RolloutIslandsAreNotPaidWhileTheSetUpOfTheirTrainerHangs) {
  for (const bool permanent : {false, true}) {
    Scenario scenario = scenario_of(3);
    scenario.faults = {{Cause::kHang, 2 * kHour, kMinute, permanent, false, 0, "setup"}};
    const Outcome outcome = simulate(scenario, {.keep_journal = true});
    EXPECT_EQ(outcome.exit, permanent ? 6 : 0);
    EXPECT_NE(outcome.journal.find("are set up"), std::string::npos) << outcome.journal;
    EXPECT_EQ(outcome.violations.at(kUnboundedBill), "");
  }
}

}  // namespace
}  // namespace yeto::fleet::sim
