// SPDX-License-Identifier: Apache-2.0
#include <gtest/gtest.h>

#include <cstdlib>
#include <functional>

#include "yeto/base/sanitizers_testing.h"
#include "yeto/rl/sim/world_testing.h"

namespace yeto::rl::sim {
namespace {

// Runs the seeds [first, first + count), and returns the sums of their outcomes.
Outcome search(std::uint64_t first, std::uint64_t count, const std::function<void(Plan&)>& adjust) {
  Outcome sum;
  int failures = 0;
  for (std::uint64_t seed = first; seed < first + count && failures < 5; ++seed) {
    Plan plan = plan_of(seed);
    adjust(plan);
    const Outcome outcome = World(plan).run();
    if (!outcome.violation.empty()) {
      ADD_FAILURE() << "seed " << seed << ": " << outcome.violation;
      ++failures;
    }
    for (const auto fate : {&Ledger::trained, &Ledger::filtered, &Ledger::stale, &Ledger::duplicate,
                            &Ledger::failed, &Ledger::invalid, &Ledger::received}) {
      sum.ledger.*fate += outcome.ledger.*fate;
    }
    sum.finished_groups += outcome.finished_groups;
    sum.rollbacks += outcome.rollbacks;
    sum.fenced += outcome.fenced;
  }
  const Ledger& ledger = sum.ledger;
  std::puts(
      strf("{} seeds: {} groups finished, {} trained, {} filtered, {} stale, {} duplicate, {} "
           "failed, {} invalid; {} rollbacks, {} processes fenced",
           count, sum.finished_groups, ledger.trained, ledger.filtered, ledger.stale,
           ledger.duplicate, ledger.failed, ledger.invalid, sum.rollbacks, sum.fenced)
          .c_str());
  return sum;
}

TEST(BufferSim, NoFaultLosesAGroupOrTrainsOneTwice) {
  const Outcome sum = search(0, search_size(500U, 10), [](Plan&) {});
  // The search means nothing unless every fate and fault occurs in it.
  const Ledger& ledger = sum.ledger;
  EXPECT_GT(
      std::min({ledger.filtered, ledger.stale, ledger.duplicate, ledger.failed, ledger.invalid}),
      0U);
  EXPECT_GT(std::min(sum.rollbacks, sum.fenced), 0U);
}

TEST(BufferSim, ManySeeds) {
  search(500, search_size(10'000U, 100), [](Plan&) {});
}

TEST(BufferSim, WithoutFaultsNothingIsGeneratedTwice) {
  search(0, search_size(100U, 25), [](Plan& plan) { plan.faults = {}; });
}

TEST(BufferSim, AfterARollbackTheFinishedGroupsAreTrainedAndNotGeneratedAgain) {
  const Outcome sum = search(0, search_size(100U, 20), [](Plan& plan) {
    plan.faults = {.trainer_kill = 0.03};
    plan.workers = 1;
    plan.reader.rules.max_policy_age = 0;
  });
  EXPECT_GT(sum.rollbacks, 0U);
  EXPECT_EQ(sum.ledger.received, sum.finished_groups);
  EXPECT_EQ(sum.ledger.duplicate + sum.ledger.stale, 0U);
}

TEST(BufferSim, OneSeedReplaysExactly) {
  const char* const given = std::getenv("YETO_SIM_SEED");
  Plan plan = plan_of(given != nullptr ? std::stoull(given) : 7);
  const Outcome first = World(plan).run();
  plan.trace = given != nullptr;
  EXPECT_TRUE(World(plan).run() == first);
  EXPECT_EQ(first.violation, "");
}

}  // namespace
}  // namespace yeto::rl::sim
