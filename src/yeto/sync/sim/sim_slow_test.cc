// SPDX-License-Identifier: Apache-2.0
// Islands that are too slow for the rounds of a weight exchange.
#include <algorithm>
#include <cmath>

#include "yeto/base/rng.h"
#include "yeto/sync/sim/island_values.h"
#include "yeto/sync/sim/syncer_host.h"
#include "yeto/sync/sim/testing.h"

namespace yeto::sync::sim {
namespace {

using namespace testing;

constexpr std::uint32_t kFragments = 4;
constexpr std::uint64_t kValues = 64;
constexpr double kUpdateSteps = 100;

// Steps take a second. The link of the last island takes kUpdateSteps for an update.
Plan with_slow_link(std::uint32_t islands, std::uint64_t steps) {
  Plan plan = healthy(islands, kFragments);
  plan.layout = layout_of(kFragments, kValues);
  plan.outer = merge::OuterRule::of(merge::OuterKind::kDirect);
  plan.core.sync_interval_steps = 12;
  plan.core.total_steps = 0;
  plan.core.data_leases = true;
  plan.core.epochs = 1;
  plan.rows = islands * steps;
  plan.settle = 20'000 * kSecond;
  for (IslandShape& island : plan.islands) {
    island.rows = 1;
  }
  plan.islands.back().link.bytes_per_s = 4.0 * kFragments * kValues / kUpdateSteps;
  return plan;
}

struct Rows : Observer {
  std::map<Seat, std::uint64_t> completed;
  Nanos first_round = 0;
  Nanos last_round = 0;
  void on_tape(const TapeRecord& record, Nanos now) override {
    if (const auto* data = std::get_if<TapeData>(&record); data && data->what == "complete") {
      completed[data->seat] += data->range.count;
    } else if (std::holds_alternative<TapeRound>(record)) {
      first_round = first_round == 0 ? now : first_round;
      last_round = now;
    }
  }
};

TEST(SimSlowIslands, TheOthersKeepTheirIntervalAndTheStatusNamesIt) {
  for (const std::uint32_t islands : {2U, 3U, 5U}) {
    const Plan plan = with_slow_link(islands, 2000);
    World world(plan);
    world.run_until(1500 * kSecond);
    const CoreStatus status = world.syncer().status();
    EXPECT_EQ(status.seats.front().slow, "");
    EXPECT_NEAR(status.seats.front().interval_steps.value_or(0), 12, 1.5) << islands;
    EXPECT_EQ(status.seats.back().slow, "link");
    EXPECT_NEAR(status.seats.back().interval_steps.value_or(0), kUpdateSteps, 15) << islands;
    std::uint64_t trained = 0;
    for (const SeatStatus& seat : status.seats) {
      trained += seat.tokens;
    }
    // The schedule leaves out what the slow island has not pushed.
    EXPECT_GE(trained - status.run_tokens, 64 * kUpdateSteps) << islands;
    EXPECT_LE(status.seats.back().dropped, kFragments);  // Those of its rounds, before its turns.
  }
}

TEST(SimSlowIslands, ItsRowsCountAndNobodyWaitsForItAtTheEnd) {
  for (const std::uint32_t islands : {2U, 3U, 5U}) {
    const Plan plan = with_slow_link(islands, 2000);
    Rows rows;
    const Outcome outcome = World(plan, {}, &rows).run();
    ASSERT_TRUE(outcome.good()) << outcome.violation;
    const SeatStatus& slow = outcome.status.seats.back();
    EXPECT_GE(rows.completed[slow.seat], slow.local_step - 2 * kUpdateSteps) << islands;
    const double training_s = seconds(rows.last_round - rows.first_round);
    EXPECT_GE(outcome.status.seats.front().local_step, 0.98 * training_s) << islands;
    EXPECT_LE(outcome.status.data.repeated, 2.5 * kUpdateSteps) << islands;
  }
}

// The links are fast, and the steps of the last island take so many seconds.
Plan with_slow_steps(std::uint32_t islands, double step_s) {
  Plan plan = with_slow_link(islands, 600);
  plan.islands.back().link.bytes_per_s = 0;
  plan.islands.back().step = from_seconds(step_s);
  for (IslandShape& island : plan.islands) {
    island.rows = 64;
  }
  plan.rows *= 64;
  return plan;
}

TEST(SimSlowIslands, SlowStepsDoNotSetThePaceOfMerges) {
  for (const auto& [islands, step_s] : {std::pair{2U, 6.0}, {2U, 20.0}, {3U, 3.0}, {3U, 12.0}}) {
    const Plan plan = with_slow_steps(islands, step_s);
    World world(plan);
    world.run_until(500 * kSecond);
    const CoreStatus status = world.syncer().status();
    EXPECT_NEAR(status.seats.front().interval_steps.value_or(0), 12, 2) << islands << " " << step_s;
    EXPECT_EQ(status.seats.back().slow, step_s > 9 ? "compute" : "");
    EXPECT_GT(status.seats.back().merged, 10U);
  }
}

TEST(SimSlowIslands, TheOthersDoNotWaitForItsLastSlowSteps) {
  for (const double step_s : {3.0, 6.0, 12.0}) {
    const Plan plan = with_slow_steps(2, step_s);
    Rows rows;
    const Outcome outcome = World(plan, {}, &rows).run();
    ASSERT_TRUE(outcome.good()) << outcome.violation;
    EXPECT_EQ(rows.completed[0] + rows.completed[1], plan.rows);
    EXPECT_LT(seconds(rows.last_round), 1200 / (1 + 1 / step_s) + 20) << step_s;
  }
}

// In each step, an island adds 1 to every value, and the slow one adds 4.
struct Drift : Observer {
  bool trains() const override { return true; }
  void on_step(std::uint32_t island, std::uint64_t, IslandValues& values) override {
    for (const std::span<float> fragment : values.local()) {
      std::ranges::for_each(fragment, [&](float& value) { value += island == 2 ? 4.0F : 1.0F; });
    }
    first_value = island == 0 ? values.local()[0][0] : first_value;
  }
  float first_value = 0;
};

TEST(SimSlowIslands, ItsWorkMovesTheWeightsByItsShare) {
  const Plan plan = with_slow_link(3, 5000);
  Drift drift;
  World world(plan, {}, &drift);
  world.run_until(1000 * kSecond);
  const float before = drift.first_value;
  world.run_until(4000 * kSecond);
  const double share = 1 / 3.0;
  const double left_out = std::sqrt(share);
  const double delta = (4 - left_out * 1) / (1 - (1 - left_out) * share);
  EXPECT_NEAR((drift.first_value - before) / 3000, 1 + share * delta, 0.1);
}

// An update takes it 720 s, and so do its first weights. Most stops come before its first push.
TEST(SimSlowIslands, AStopDoesNotWaitForIt) {
  for (const std::uint32_t islands : {2U, 3U, 5U}) {
    for (const double stop_s : {1.0, 300.0, 722.0, 724.0, 728.0, 735.0, 760.0, 1100.0}) {
      Plan plan = with_slow_link(islands, 2000);
      plan.islands.back().link.bytes_per_s /= 7.2;
      plan.islands.back().profile = {.uplink_kbit = 1, .may_skip_final = 1};
      plan.faults = {fault(FaultKind::kFinish, kSyncerItself, stop_s, 0)};
      const Outcome outcome = run(plan);
      ASSERT_TRUE(outcome.good()) << outcome.violation;
      EXPECT_LT(seconds(outcome.now) - stop_s, 30) << islands << " " << stop_s;
    }
  }
}

TEST(SimSlowIslands, ItsFixedShareOfTheRowsIsAwaited) {
  Plan plan = with_slow_link(3, 0);
  plan.core.data_leases = false;
  for (IslandShape& island : plan.islands) {
    island.rows = 0;
    island.limit_steps = 600;
  }
  const Outcome outcome = run(plan);
  ASSERT_TRUE(outcome.good()) << outcome.violation;
  EXPECT_GE(outcome.status.ledger.merged, 0.99 * 3 * 600 * 64 * kFragments);
}

TEST(SimSlowIslands, ItFinishesTheRunWhenTheOthersAreLost) {
  Plan plan = with_slow_link(3, 600);
  plan.faults = {fault(FaultKind::kKillIsland, 0, 500, 0),
                 fault(FaultKind::kKillIsland, 1, 500, 0)};
  expect_good(plan);
}

TEST(SimSlowIslands, ABrokenConnectionLosesNoneOfItsWork) {
  Plan plan = with_slow_link(3, 2000);
  for (int cut = 0; cut < 10; ++cut) {
    plan.faults.push_back(fault(FaultKind::kCutConnection, 2, 500 + 107.0 * cut, 0.1));
  }
  Rows rows;
  const Outcome outcome = World(plan, {}, &rows).run();
  ASSERT_TRUE(outcome.good()) << outcome.violation;
  EXPECT_GE(rows.completed[2], outcome.status.seats[2].local_step - 2 * kUpdateSteps);
}

TEST(SimSlowIslands, ItReturnsToTheRoundsWhenItHasRecovered) {
  using enum FaultKind;
  for (const auto& [kind, cause] :
       {std::pair{kSlowIsland, "compute"}, {kSlowUplink, "link"}, {kSlowDownlink, "link"}}) {
    Plan plan = with_slow_link(3, 2000);
    plan.islands.back().link.bytes_per_s = 0;
    plan.faults = {fault(kind, 2, 100, 600)};
    World world(plan);
    world.run_until(650 * kSecond);
    EXPECT_EQ(world.syncer().status().seats[2].slow, cause) << fault_name(kind);
    world.run_until(1000 * kSecond);
    EXPECT_EQ(world.syncer().status().seats[2].slow, "") << fault_name(kind);
    EXPECT_NEAR(world.syncer().status().seats[2].interval_steps.value_or(0), 12, 1.5);
  }
}

TEST(SimSlowIslands, IslandsOnEquallySlowLinksStayInTheRounds) {
  Plan plan = with_slow_link(5, 1500);
  for (IslandShape& island : plan.islands) {
    island.link.bytes_per_s = plan.islands.back().link.bytes_per_s * (island.seat == 4 ? 0.8 : 1);
  }
  const Outcome outcome = run(plan);
  ASSERT_TRUE(outcome.good()) << outcome.violation;
  EXPECT_EQ(outcome.totals.turns, 0U);
  EXPECT_GE(outcome.status.ledger.merged, 0.95 * outcome.status.ledger.pushed);
}

TEST(SimSlowIslands, IslandsThatWaitLongInLockstepDoNotCountAsHung) {
  Plan plan = with_slow_link(3, 0);
  plan.core.lockstep = true;
  plan.core.data_leases = false;
  plan.core.total_steps = 8;
  plan.islands.back().link.bytes_per_s /= 4;
  for (IslandShape& island : plan.islands) {
    island.rows = 0;
  }
  const Outcome outcome = run(plan);
  ASSERT_TRUE(outcome.good()) << outcome.violation;
  EXPECT_EQ(outcome.totals.responded, 3 * outcome.totals.commits);
}

TEST(SimSlowIslands, IslandsDoNotCountAsHungDuringALongFinalSync) {
  Plan plan = with_slow_link(3, 0);
  plan.core.data_leases = false;
  plan.core.total_steps = 3 * kFragments;
  const double bytes_per_s = plan.islands.back().link.bytes_per_s / 4;
  for (IslandShape& island : plan.islands) {
    island.rows = 0;
    island.link.bytes_per_s = bytes_per_s;
  }
  const Outcome outcome = run(plan);
  ASSERT_TRUE(outcome.good()) << outcome.violation;
  EXPECT_EQ(outcome.totals.commits, plan.core.total_steps + kFragments);
  EXPECT_EQ(outcome.totals.responded, 3 * outcome.totals.commits);
}

TEST(SimSlowIslands, EveryRuleHoldsUnderFaults) {
  std::uint64_t turns = 0;
  for (std::uint64_t seed = 1; seed <= 1000 / kShare; ++seed) {
    Plan plan = plan_of_seed(seed);
    Rng rng(seed);
    plan.core.quorum = 0;
    plan.core.max_lag = 2;
    plan.core.total_steps = plan.core.data_leases ? 0 : 8 * plan.core.total_steps;
    plan.settle = 20'000 * kSecond;
    plan.core.final_timeout = plan.core.round_timeout = 600 * kSecond;
    for (Fault& it : plan.faults) {
      it.at *= 4;
    }
    for (std::uint64_t slow = 1 + rng.below(2); slow > 0; --slow) {
      plan.islands[rng.below(plan.islands.size())].link.bytes_per_s = 2 + 40 * rng.uniform();
    }
    const Outcome outcome = run(plan);
    ASSERT_TRUE(outcome.good()) << seed << ": " << outcome.violation << "\n" << describe(plan);
    turns += outcome.totals.turns;
  }
  EXPECT_GT(turns, 1000 / kShare);
}

}  // namespace
}  // namespace yeto::sync::sim
