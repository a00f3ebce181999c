// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/run/assessment.h"

#include <gtest/gtest.h>

#include <fstream>

#include "yeto/base/folder_testing.h"
#include "yeto/base/words.h"
#include "yeto/fleet/run/journal.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {
namespace {

std::string assessed(const StoredState& state, const RunFacts& facts = {}) {
  std::vector<std::string> codes;
  for (const RunProblem& problem : assess_run(state, facts)) {
    codes.push_back(problem.code);
  }
  return joined(codes);
}

TEST(Assessment, ASlowStepIsNotStale) {
  EXPECT_FALSE(is_stale(10, 0.1));
  EXPECT_TRUE(is_stale(20, 0.1));
  EXPECT_FALSE(is_stale(3600, 1800));
  EXPECT_TRUE(is_stale(7200, 1800));
}

TEST(Assessment, OnlyAnEndThatNobodyAskedForIsEarly) {
  EXPECT_EQ(assessed({.state = RunState::kStopped, .exit = 0}), "");
  EXPECT_EQ(assessed({.state = RunState::kDown}, {.stepped = false}), "");
  EXPECT_EQ(assessed({.state = RunState::kStopped, .exit = 0}, {.stepped = false}), "no_step");
  EXPECT_EQ(assessed({.state = RunState::kStopped, .exit = kExitLimit}), "ended_early");
  EXPECT_EQ(assessed({.state = RunState::kFailed, .exit = 6}), "stalled ended_early");
  EXPECT_EQ(assessed({.state = RunState::kSucceeded}, {.early_end = "flat"}), "ended_early");
  EXPECT_EQ(assessed({.syncer = {.restarts = 3}, .stall = "stuck"}, {.stepped = false}),
            "stalled syncer_restarts");
}

TEST(Assessment, NoiseIsNotADecline) {
  const auto change = [](double before, double after, double noise) {
    return ScoreChange{Measurement{before, noise}, Measurement{after, noise}, true};
  };
  EXPECT_EQ(assessed({}, {.heldout_loss = change(2, 2.01, 0)}), "");
  EXPECT_EQ(assessed({}, {.heldout_loss = change(2, 2.1, 0)}), "worse_than_base");
  EXPECT_EQ(assessed({}, {.heldout_reward = change(0.5, 0.4, 0.05)}), "");
  EXPECT_EQ(assessed({}, {.heldout_reward = change(-0.4, -0.5, 0.01)}), "worse_than_base");
  EXPECT_EQ(assessed({}, {.training_reward = change(1, 0, 0)}), "worse_than_base");
  EXPECT_EQ(assessed({}, {.heldout_reward = change(0, 1, 0), .training_reward = change(1, 0, 0)}),
            "");
}

TEST(Assessment, WithoutValidationOnlyARuinedTrainingLossIsADecline) {
  const testing::TemporaryFolder folder;
  const RunPaths paths{folder / "run"};
  std::filesystem::create_directories(paths.island(1));
  const auto of = [&](const std::vector<double>& losses, const char* more = "") {
    std::ofstream metrics(paths.metrics(1));
    for (std::size_t i = 0; i < losses.size(); ++i) {
      metrics << strf(R"({{"ts":{0},"step":{0},"loss":{1}{2}}})", i, losses[i], more) << '\n';
    }
    metrics.close();
    return assessed({}, read_facts(paths, 2, {}));
  };
  EXPECT_EQ(of({1.5, 9, 8, 7, 7, 7, 7, 7}), "worse_than_base");
  EXPECT_EQ(of({0.1, 0.2, 0.1, 1, 1, 1, 1, 1}), "worse_than_base");
  EXPECT_EQ(of({0.1, 0.2, 0.1, 1, 1, 1, 1, 1}, R"(,"rl":{})"), "");
  EXPECT_EQ(of({0.004, 0.01, 0.02, 0.3, 0.2, 0.6, 0.4, 0.3}), "") << "noise levels of diffusion";
  EXPECT_EQ(of({0.1, 2, 3, 3, 3, 3, 3, 3}), "") << "an easy first batch";
  EXPECT_EQ(of({2, 2, 2, 2, 2, 2, 30, 20, 9, 9}), "") << "a spike";
  EXPECT_EQ(of({2, 2, 2, 9, 9}), "") << "too few lines";
}

TEST(Assessment, FactsAreFoundBehindALongWaitAndEndWithAResume) {
  const testing::TemporaryFolder folder;
  const RunPaths paths{folder / "run"};
  std::filesystem::create_directories(paths.island(0));
  std::ofstream metrics(paths.metrics(0));
  metrics << R"({"ts":1,"event":"rl_eval","when":"before","reward":0.5})" << '\n'
          << R"({"ts":2,"step":1,"step_s":900,"rl":{}})" << '\n'
          << R"({"ts":3,"event":"rl_eval","when":"during","reward":0.1})" << '\n';
  for (int i = 0; i < 2000; ++i) {
    metrics << R"({"ts":5,"event":"rl_state","began_at":4,"waiting_for":"the store: 403"})" << '\n';
  }
  metrics << R"({"ts":6,"event":"rl_state","beg)" << std::flush;
  EXPECT_EQ(read_last_metrics(paths.metrics(0)).interval_s, 900);
  Journal journal = Journal::open(paths.journal()).value();
  ASSERT_TRUE(journal.append({.kind = "decision", .who = 0, .what = "unsaved"}));
  ASSERT_TRUE(journal.append({.kind = "decision", .what = "no_final_sync", .reason = "late"}));
  EXPECT_EQ(assessed({}, read_facts(paths, 2, {})),
            "store_error worse_than_base unsaved no_final_sync started_over");
  ASSERT_TRUE(journal.append({.kind = "resumed"}));
  EXPECT_EQ(assessed({}, read_facts(paths, 2, {})), "worse_than_base started_over");
}

}  // namespace
}  // namespace yeto::fleet
