// SPDX-License-Identifier: Apache-2.0
// Gradient rounds in virtual time: the size of their batches, and how busy they keep the islands.
#include <algorithm>

#include "yeto/base/log.h"
#include "yeto/sync/sim/seeds.h"
#include "yeto/sync/sim/testing.h"

namespace yeto::sync::sim {
namespace {

using namespace testing;  // NOLINT(google-build-using-namespace)

constexpr double kGradientBytes = 530e3;

void set_round_trip(IslandShape& island, double time_s) {
  island.link = {kGradientBytes / (time_s / 2 - 0.015), from_millis(5)};
}

// An optimizer step takes a second, or eight micro-batches, and a round trip a quarter of that.
Plan gradient_fleet(std::uint32_t count) {
  Plan plan = phantom(count, 1, 1'000'000);
  use_gradients(plan, std::uint64_t{8} * count);
  plan.core.total_steps = 60;
  plan.core.push_codec = plan.core.broadcast_codec = CodecId::kQ4;
  plan.core.durability.reset();
  for (IslandShape& island : plan.islands) {
    island.step = kSecond / 8;
    island.step_jitter = 0.05;
    set_round_trip(island, 0.25);
  }
  return plan;
}

Plan with_one_epoch(Plan plan, std::uint64_t steps) {
  plan.core.data_leases = true;
  plan.core.epochs = 1;
  plan.rows = steps * plan.training.batch;
  for (IslandShape& island : plan.islands) {
    island.rows = 1;
  }
  return plan;
}

// Runs a plan. The means leave out the first steps, in which speeds and links are measured.
struct GradientRun final : Observer {
  static constexpr std::size_t kFirstSteps = 5;

  explicit GradientRun(const Plan& plan) : world(plan, {}, this) {
    outcome = world.run();
    EXPECT_EQ(outcome.violation, "");
    EXPECT_EQ(outcome.exit_code, 0);
    double samples = 0;
    for (std::size_t i = 0; i < steps.size(); ++i) {
      smallest = std::min(smallest, steps[i].samples);
      largest = std::max(largest, steps[i].samples);
      inexact += steps[i].samples != plan.training.batch ? 1 : 0;
      if (i > kFirstSteps) {
        samples += static_cast<double>(steps[i].samples);
        stale += steps[i].stale_share * static_cast<double>(steps[i].samples);
        longest_s = std::max(longest_s, times[i] - times[i - 1]);
      }
    }
    double per_second = 0;
    for (const IslandShape& island : plan.islands) {
      per_second += static_cast<double>(island.micro_batch) / seconds(island.step);
    }
    const double first_s = times.at(kFirstSteps);
    busy = samples / per_second / (times.back() - first_s);
    stale /= samples;
  }

  void on_tape(const TapeRecord& record, Nanos now) override {
    if (const auto* round = std::get_if<TapeRound>(&record); round != nullptr && round->step) {
      steps.push_back(*round->step);
      times.push_back(seconds(now));
      duplicates += round->dropped.size();
    } else if (round != nullptr) {
      ++abandoned;
    }
  }
  std::string limited_by() const {
    return outcome.status.gradients.value_or(GradientStatus{}).limited_by;
  }

  World world;
  Outcome outcome;
  std::vector<StepRecord> steps;
  std::vector<double> times;
  double busy = 0;  // Merged samples, as a share of what the islands could train.
  double stale = 0;
  double longest_s = 0;
  std::uint64_t smallest = wire::kMaxBatch;
  std::uint64_t largest = 0;
  int abandoned = 0;
  std::size_t duplicates = 0;  // Pushes that a committed step has dropped.
  int inexact = 0;             // Steps whose batch is not the global batch.
};

TEST(SimGradients, NoSeedViolatesAnInvariant) {
  set_log_level(LogLevel::kError);
  for (const SeedFailure& failure : run_seeds(1, 1500 / kShare, draw_gradients).failures) {
    ADD_FAILURE() << "yeto sim --exchange gradients --seeds " << failure.seed << ": "
                  << failure.violation;
  }
}

TEST(SimGradients, IslandsTrainThroughTheRoundTrip) {
  for (const std::uint32_t count : {1, 2, 8}) {
    const GradientRun run(gradient_fleet(count));
    EXPECT_GT(run.busy, 0.97);
    EXPECT_LT(run.stale, 0.35);
    EXPECT_EQ(run.inexact, 0);
    EXPECT_EQ(run.steps.size(), 60U);
    EXPECT_LT(run.times.front(), 4) << "the first step is shared too";
  }
}

TEST(SimGradients, IslandsWaitOutAShortRoundTrip) {
  Plan plan = gradient_fleet(4);
  for (IslandShape& island : plan.islands) {
    island.link = {};
  }
  const GradientRun run(plan);
  EXPECT_GT(run.busy, 0.96);
  EXPECT_LT(run.stale, 0.1);
}

TEST(SimGradients, UnevenIslandsStayBusy) {
  Plan plan = gradient_fleet(6);
  for (IslandShape& island : plan.islands) {
    island.step = from_seconds(0.3 / (1 + 0.6 * island.seat));
  }
  const GradientRun run(plan);
  EXPECT_GT(run.busy, 0.96);
  EXPECT_EQ(run.inexact, 0);
}

TEST(SimGradients, NoisyMicroBatchesCostLittle) {
  Plan plan = gradient_fleet(8);
  for (IslandShape& island : plan.islands) {
    island.step_jitter = 0.5;
  }
  const GradientRun run(plan);
  EXPECT_GT(run.busy, 0.92);
  EXPECT_EQ(run.inexact, 0);
}

TEST(SimGradients, ASlowLinkCostsAtMostItsIslandsShare) {
  for (const std::uint32_t count : {2, 4, 8}) {
    const double others = 1 - 1.0 / count;
    for (const double round_trip_s : {1.0, 1.5, 2.1, 2.3, 2.5, 3.0, 8.0}) {
      Plan plan = gradient_fleet(count);
      set_round_trip(plan.islands[0], round_trip_s);
      EXPECT_GT(GradientRun(plan).busy, 0.95 * (round_trip_s < 2 && count > 2 ? 1 : others))
          << count << " islands, " << round_trip_s << " s";
    }
  }
}

TEST(SimGradients, ALostIslandsMergedRowsAreNotTrainedAgain) {
  Plan plan = with_one_epoch(gradient_fleet(4), 40);
  plan.faults = {fault(FaultKind::kKillIsland, 0, 25.3, 5)};
  const std::uint64_t rows =
      GradientRun(plan).outcome.status.ledger.merged / plan.islands[0].tokens;
  EXPECT_EQ(rows, plan.rows);
}

TEST(SimGradients, AnIslandSlowerThanAStepJoinsLaterSteps) {
  for (const double micro_batch_s : {1.3, 2.0, 3.0}) {
    Plan plan = gradient_fleet(4);
    plan.islands[0].step = from_seconds(micro_batch_s);
    const GradientRun run(plan);
    EXPECT_GT(run.busy, 0.95);
    EXPECT_GT(run.outcome.status.seats[0].merged, 15U);
    EXPECT_LE(run.inexact, 4);
    EXPECT_LT(run.times.front(), 12);
  }
}

TEST(SimGradients, ARoundTripLongerThanAStepMakesHalfABatchStale) {
  Plan plan = gradient_fleet(4);
  for (IslandShape& island : plan.islands) {
    set_round_trip(island, 1.5);
  }
  const GradientRun run(plan);
  EXPECT_GT(run.busy, 0.47);  // The round trip and the fresh half take two seconds.
  EXPECT_NEAR(run.stale, 0.48, 0.021);
  EXPECT_EQ(run.inexact, 0);
  EXPECT_EQ(run.limited_by(), "round_trip");
}

TEST(SimGradients, SmallBatchesAreExact) {
  for (const std::uint64_t batch : {1, 4, 6, 8, 10, 16}) {
    Plan plan = gradient_fleet(4);
    plan.training.batch = batch;
    for (IslandShape& island : plan.islands) {
      island.step = 4 * kSecond / static_cast<Nanos>(batch);
    }
    const GradientRun run(plan);
    EXPECT_EQ(run.inexact, 0);
    EXPECT_EQ(run.limited_by() == "batch", batch < 8);
  }
}

TEST(SimGradients, ASlowFirstMicroBatchDoesNotLeaveAnIslandIdle) {
  for (const std::uint64_t batch : {4, 32}) {
    Plan plan = gradient_fleet(4);
    plan.training.batch = batch;
    plan.core.total_steps = 1600 / batch;
    plan.faults = {fault(FaultKind::kHangIsland, 0, 0.1, 6)};
    EXPECT_GT(GradientRun(plan).world.island(0).steps(), 200U);
  }
}

TEST(SimGradients, AHungOrLostIslandDelaysOneStep) {
  using enum FaultKind;
  for (const std::uint32_t count : {2, 8}) {
    for (const FaultKind kind : {kHangIsland, kKillIsland, kCrashIsland, kPartition}) {
      Plan plan = gradient_fleet(count);
      plan.faults = {fault(kind, 0, 15.3, 30)};
      const GradientRun run(plan);
      EXPECT_LT(run.longest_s, count == 2 && kind != kKillIsland ? 9 : 2.5) << fault_name(kind);
      EXPECT_LE(run.inexact, 3);
      EXPECT_GE(run.smallest, plan.training.batch - 9);
      EXPECT_LE(run.largest, plan.training.batch + 9);
    }
  }
}

TEST(SimGradients, IslandsPauseWhileTheSyncerIsAway) {
  Plan plan = gradient_fleet(2);
  plan.faults = {fault(FaultKind::kCrashSyncer, kSyncerItself, 40, 100)};
  World world(plan);
  world.run_until(40 * kSecond);
  const std::uint64_t before = world.island(0).steps();
  world.run_until(140 * kSecond);
  EXPECT_LE(world.island(0).steps() - before, 12U);
  EXPECT_EQ(world.run().exit_code, 0);
}

TEST(SimGradients, RowsOfDiscardedWorkAreTrainedAgain) {
  for (const FaultKind kind : {FaultKind::kBadValues, FaultKind::kHangIsland}) {
    Plan plan = with_one_epoch(gradient_fleet(4), 30);
    plan.faults = {fault(kind, 0, 10.5, 8)};
    GradientRun run(plan);
    EXPECT_GT(run.world.island(0).counters().discarded_tokens, 0U);
    EXPECT_EQ(std::ranges::max(run.world.checks().rows()), 2U);
    EXPECT_EQ(run.outcome.status.ledger.merged, plan.rows * plan.islands[0].tokens);
    if (kind == FaultKind::kHangIsland) {
      expect_broken(plan, Breakage::kGradientNotDropped);
    }
  }
}

TEST(SimGradients, AnEpochEndsWithoutATimeout) {
  const GradientRun run(with_one_epoch(gradient_fleet(8), 40));
  EXPECT_LE(run.steps.size(), 42U);
  EXPECT_LT(seconds(run.outcome.now) - run.times.back(), 3);
}

// Three epochs that end within a batch. The simulator checks each step's rows.
Plan fixed_fleet(std::uint32_t count) {
  Plan plan = gradient_fleet(count);
  plan.core.total_steps = 0;
  plan.core.epochs = 3;
  plan.rows = 20 * plan.training.batch - 1;
  use_fixed_batches(plan);
  return plan;
}

TEST(SimFixedBatches, AHealthyFleetRarelyTrainsARowTwiceAndStaysBusy) {
  for (const std::uint32_t count : {1, 2, 6}) {
    for (const double jitter : {0.05, 0.95}) {
      Plan plan = fixed_fleet(count);
      for (IslandShape& island : plan.islands) {
        island.step_jitter = jitter;
      }
      GradientRun run(plan);
      EXPECT_EQ(run.steps.size(), 60U);
      EXPECT_EQ(run.inexact, 1);
      EXPECT_EQ(run.outcome.status.run_tokens, 3 * plan.rows * plan.islands[0].tokens);
      const auto twice =
          std::ranges::count_if(run.world.checks().rows(), [](auto it) { return it > 1; });
      EXPECT_LE(twice, jitter < 0.1 ? 0 : 3 * plan.rows / 100) << count << " " << jitter;
      EXPECT_GT(run.busy, jitter < 0.1 ? 0.97 : 0.8) << count;
    }
  }
}

TEST(SimFixedBatches, AFaultCostsTimeButChangesNoStep) {
  using enum FaultKind;
  const GradientRun calm(fixed_fleet(4));
  for (const FaultKind kind : {kHangIsland, kKillIsland, kCrashIsland, kPartition, kBadValues}) {
    Plan plan = fixed_fleet(4);
    plan.faults = {fault(kind, 0, 15.3, 20)};
    const GradientRun run(plan);
    EXPECT_TRUE(std::ranges::equal(run.steps, calm.steps, {}, &StepRecord::lr, &StepRecord::lr));
    EXPECT_LT(run.longest_s, 2.5) << fault_name(kind);
    EXPECT_GT(run.busy, 0.75) << fault_name(kind);
  }
}

TEST(SimFixedBatches, ASlowIslandOrLinkCostsLittleMoreThanItsShare) {
  for (const double time_s : {0.5, 1.3, 2.1, 3.0, 8.0}) {
    Plan plan = fixed_fleet(4);
    plan.islands[0].step = from_seconds(time_s);
    EXPECT_GT(GradientRun(plan).busy, 0.85) << time_s;
    plan = fixed_fleet(4);
    set_round_trip(plan.islands[0], time_s);
    EXPECT_GT(GradientRun(plan).busy, 0.9 * 0.75) << time_s;
  }
}

// A sample takes `sample_s` on each island, and a micro-batch is an equal share of the batch.
Plan unequal_fleet(const std::vector<double>& sample_s, std::uint64_t batch, double fixed_share) {
  Plan plan = fixed_fleet(static_cast<std::uint32_t>(sample_s.size()));
  plan.training.batch = batch;
  plan.rows = 20 * batch;
  use_fixed_batches(plan);
  for (IslandShape& island : plan.islands) {
    island.micro_batch = (batch + sample_s.size() - 1) / sample_s.size();
    island.step = from_seconds(sample_s[island.seat] * static_cast<double>(island.micro_batch));
    island.step_jitter = 0.02;
    island.fixed_share = fixed_share;
    island.link = {};
  }
  return plan;
}

double step_s(const GradientRun& run) {
  return (run.times.back() - run.times.at(10)) / static_cast<double>(run.times.size() - 11);
}

TEST(SimFixedBatches, SharesFollowTheSpeedsSampleBySample) {
  struct Case {
    std::vector<double> sample_s;
    std::uint64_t batch;
    double best_s;  // With the best split.
  };
  for (const Case& it : {Case{{1, 6}, 14, 12}, Case{{1, 1, 3}, 16, 7}, Case{{1, 2, 4, 8}, 16, 9},
                         Case{{1, 6}, 128, 110}, Case{{1, 2, 4, 8}, 128, 69}}) {
    const GradientRun run(unequal_fleet(it.sample_s, it.batch, 0));
    EXPECT_LT(step_s(run), 1.05 * it.best_s) << it.sample_s.size() << " islands, " << it.batch;
  }
}

// Here one sample takes as long as a whole micro-batch, so only whole ones are worth dealing.
TEST(SimFixedBatches, SmallerMicroBatchesThatAreNoFasterAreGivenUp) {
  EXPECT_LT(step_s(GradientRun(unequal_fleet({1, 1.3}, 16, 1))), 1.05 * 8 * 1.3);
  EXPECT_LT(step_s(GradientRun(unequal_fleet({1, 3}, 16, 1))), 1.05 * 16);
}

TEST(SimFixedBatches, AnIslandTooSlowForOneSampleDelaysNoStepAndTheStatusSaysSo) {
  const Plan plan = unequal_fleet({0.25, 1.5}, 4, 0);
  EXPECT_LT(step_s(GradientRun(plan)), 1.05);
  World world(plan);
  world.run_until(40 * kSecond);
  EXPECT_EQ(world.syncer().status().seats[0].slow, "");
  EXPECT_EQ(world.syncer().status().seats[1].slow, "compute");
}

constexpr FaultKind kSlowKinds[] = {FaultKind::kHangIsland, FaultKind::kPauseIsland,
                                    FaultKind::kPartition,  FaultKind::kSlowIsland,
                                    FaultKind::kSlowUplink, FaultKind::kSlowDownlink};

std::size_t steps_between(const GradientRun& run, double begin_s, double end_s) {
  return static_cast<std::size_t>(
      std::ranges::count_if(run.times, [&](double at) { return at > begin_s && at <= end_s; }));
}

TEST(SimBackups, StepsDoNotWaitForASlowIslandAndTakeItBack) {
  Plan plan = fixed_fleet(3);
  plan.core.epochs = 8;
  use_fixed_batches(plan);
  Plan two = plan;
  two.faults = {fault(FaultKind::kKillIsland, 2, 5, 0)};
  const std::size_t alone = steps_between(GradientRun(two), 30, 80);
  for (const FaultKind kind : kSlowKinds) {
    plan.faults = {fault(kind, 2, 30.3, 50)};
    const GradientRun run(plan);
    EXPECT_GE(steps_between(run, 30, 80) + 1, alone) << fault_name(kind);
    EXPECT_LT(run.longest_s, 2.7) << fault_name(kind);
    EXPECT_GE(steps_between(run, 110, 150), 38U) << fault_name(kind);
  }
}

TEST(SimBackups, TheStatusNamesASlowIslandUntilItHasRecovered) {
  using enum FaultKind;
  for (const auto& [kind, cause] : {std::pair{kHangIsland, "late"},
                                    {kSlowIsland, "compute"},
                                    {kSlowUplink, "link"},
                                    {kSlowDownlink, "link"}}) {
    Plan plan = fixed_fleet(3);
    plan.core.epochs = 6;
    use_fixed_batches(plan);
    plan.faults = {fault(kind, 2, 10.3, 40)};
    World world(plan);
    world.run_until(45 * kSecond);
    EXPECT_EQ(world.syncer().status().seats[0].slow, "");
    EXPECT_EQ(world.syncer().status().seats[2].slow, cause) << fault_name(kind);
    world.run_until(90 * kSecond);
    EXPECT_EQ(world.syncer().status().seats[2].slow, "") << fault_name(kind);
  }
}

TEST(SimBackups, PushesThatHaveArrivedAreKept) {
  using enum FaultKind;
  for (const FaultKind kind : {kHangIsland, kKillIsland, kCrashIsland, kBadValues}) {
    Plan plan = fixed_fleet(8);
    plan.faults = {fault(kind, 0, 15.3, 10)};
    const GradientRun run(plan);
    EXPECT_EQ(run.abandoned, 0) << fault_name(kind);
    EXPECT_LE(run.outcome.status.ledger.dropped, 2 * plan.islands[0].tokens) << fault_name(kind);
  }
}

// The delays lie before, within and after the time that the backups take.
TEST(SimBackups, EachRowCountsOnceWhoeverAnswersFirst) {
  int races = 0;
  for (int tenths = 1; tenths < 25; ++tenths) {
    for (const bool is_helper_late_too : {false, true}) {
      Plan plan = fixed_fleet(4);
      plan.faults = {fault(FaultKind::kHangIsland, 0, 30.3, tenths / 10.0)};
      if (is_helper_late_too) {
        plan.faults.push_back(fault(FaultKind::kHangIsland, 1, 30 + tenths / 10.0, 3));
      }
      const GradientRun run(plan);
      EXPECT_EQ(run.outcome.status.run_tokens, 3 * plan.rows * plan.islands[0].tokens);
      races += run.duplicates > 0 ? 1 : 0;
    }
  }
  EXPECT_GT(races, 0);
}

TEST(SimBackups, WithoutBufferSpaceTheBatchIsDividedAgain) {
  for (const FaultKind kind : {FaultKind::kHangIsland, FaultKind::kSlowUplink}) {
    Plan plan = fixed_fleet(3);
    plan.core.max_buffer = 3 * transfer_bytes(CodecId::kQ4, plan.layout.values());
    plan.faults = {fault(kind, 2, 15.3, 30)};
    const GradientRun run(plan);
    EXPECT_EQ(run.steps.size(), 60U);
    EXPECT_LT(run.longest_s, 11) << fault_name(kind);
  }
}

TEST(SimBackups, ARestartedSyncerDoesNotWaitForALostIsland) {
  Plan plan = fixed_fleet(4);
  plan.core.durability = Durability::kCommit;
  plan.faults = {fault(FaultKind::kKillSyncer, kSyncerItself, 20.3, 0.1),
                 fault(FaultKind::kKillIsland, 0, 20.35, 20)};
  EXPECT_LT(GradientRun(plan).longest_s, 4);
}

TEST(SimBackups, LockstepWaitsForASlowIsland) {
  Plan plan = fixed_fleet(3);
  plan.core.lockstep = true;
  plan.faults = {fault(FaultKind::kHangIsland, 2, 15.3, 4)};
  GradientRun run(plan);
  EXPECT_GT(run.longest_s, 4);
  EXPECT_EQ(std::ranges::max(run.world.checks().rows()), 1U);
}

// The fleet and the faults of the storm benchmark, without those of the syncer.
TEST(SimBackups, AFaultCostsLessThanAStepBeyondItsIslandsShare) {
  using enum FaultKind;
  Plan plan = fixed_fleet(16);
  plan.training.batch = 64;
  plan.rows = 130 * plan.training.batch;
  use_fixed_batches(plan);
  for (IslandShape& island : plan.islands) {
    island.step = kSecond / 4;
    island.step_jitter = 0.02;
    set_round_trip(island, 0.1);
  }
  const double calm_s = GradientRun(plan).times.back();
  constexpr std::uint32_t kFaults = 12;
  constexpr double kOutageS = 7;
  for (const FaultKind kind : {kKillIsland, kPauseIsland, kPartition}) {
    plan.faults.clear();
    for (std::uint32_t i = 0; i < kFaults; ++i) {
      plan.faults.push_back(fault(kind, i, 20 + 30.09 * i, kOutageS));
    }
    const double cost_s = (GradientRun(plan).times.back() - calm_s) / kFaults - kOutageS / 16;
    EXPECT_LT(cost_s, 0.7) << fault_name(kind);
  }
}

TEST(SimFixedBatches, NoLostFrameChangesABatch) {
  Plan plan = with_one_epoch(gradient_fleet(2), 6);
  use_fixed_batches(plan);
  for (plan.cut_before_frame = 1; plan.cut_before_frame < 150; plan.cut_before_frame += kShare) {
    const Outcome outcome = run(plan);
    EXPECT_EQ(outcome.violation, "") << plan.cut_before_frame;
    EXPECT_LT(seconds(outcome.now), 20) << plan.cut_before_frame;
  }
}

TEST(SimGradients, NoLostFrameRepeatsOrLosesARow) {
  Plan plan = with_one_epoch(gradient_fleet(2), 6);
  for (plan.cut_before_frame = 1; plan.cut_before_frame < 150; plan.cut_before_frame += kShare) {
    const Outcome outcome = run(plan);
    EXPECT_EQ(outcome.violation, "") << plan.cut_before_frame;
    EXPECT_LT(seconds(outcome.now), 20) << plan.cut_before_frame;
  }
}

}  // namespace
}  // namespace yeto::sync::sim
