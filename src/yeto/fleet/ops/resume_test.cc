// SPDX-License-Identifier: Apache-2.0
// The rules of `yeto launch --resume-run`.
#include "yeto/fleet/ops/ops_testing.h"

namespace yeto::fleet::ops {
namespace {

class ResumeTest : public OpsTest {
 protected:
  Launch run_in(RunState state) {
    Launch launch = written("--gpu local:1xcpu --epochs 2 --total-steps 50");
    leave(launch, {.state = state});
    return launch;
  }
};

TEST_F(ResumeTest, AStoppedRunKeepsItsIdAndItsFirstRecord) {
  const Launch first = run_in(RunState::kStopped);
  const std::string run_json = read_text_file(first.paths.run_json()).value();
  const Launch again = written("--resume-run demo");
  EXPECT_EQ(again.kind, Launch::Kind::kResume);
  EXPECT_EQ(read_text_file(first.paths.run_json()), run_json);
  EXPECT_EQ(read_run_record(first.paths)->resumed, 1);
  EXPECT_EQ(look_at(first.paths).state_text(), "PENDING");
  EXPECT_EQ(context_.registry.read_claim("demo").value_or(Claim{}).run_id, first.record.run_id);
}

TEST_F(ResumeTest, OnlyLimitsAndTheOutputCanChange) {
  run_in(RunState::kStopped);
  EXPECT_TRUE(has(refusal("--resume-run demo --seq-len 64"), "--seq-len and --resume-run exclude"));
  const std::string output = home_ / "out";
  const RunRecord record = prepared("--resume-run demo --tokens 1000 --output " + output).record;
  EXPECT_EQ(record.output, output);
  EXPECT_EQ(record.flags.integer("tokens"), 1000);
  EXPECT_FALSE(record.flags.has("epochs") || record.flags.has("total-steps"));
}

TEST_F(ResumeTest, AFinishedRunNeedsALimitAboveWhatItReached) {
  const Launch first = run_in(RunState::kSucceeded);
  std::filesystem::create_directories(first.paths.island(0) / "snapshots/step-30");
  EXPECT_TRUE(has(refusal("--resume-run demo"), "has already finished"));
  EXPECT_TRUE(has(refusal("--resume-run demo --epochs 2"), "already reached 2"));
  EXPECT_TRUE(has(refusal("--resume-run demo --local-steps 30"), "already reached 30"));
  EXPECT_EQ(refusal("--resume-run demo --local-steps 31"), "accepted");
}

TEST_F(ResumeTest, ChangedOrMissingDataIsRefused) {
  run_in(RunState::kStopped);
  learner_reports(R"({"cache": "bb"})");
  EXPECT_TRUE(has(refusal("--resume-run demo"), "aa -> bb"));
  std::filesystem::remove(home_ / "rows.jsonl");
  EXPECT_TRUE(has(refusal("--resume-run demo"), "restore it at that path"));
}

TEST_F(ResumeTest, ARunWithoutItsControllerIsTakenOverUnchanged) {
  run_in(RunState::kRunning);
  EXPECT_EQ(prepared("--resume-run demo").kind, Launch::Kind::kTakeOver);
  EXPECT_TRUE(has(refusal("--resume-run demo --max-cost 5"), "its settings cannot change"));
}

TEST_F(ResumeTest, ALiveRunAndOneWithLeftoversAreRefused) {
  const Launch launch = written("--gpu local:1xcpu");
  EXPECT_TRUE(has(refusal("--resume-run demo"), "[E_NAME_TAKEN]"));
  leave(launch, {.state = RunState::kTeardownIncomplete, .phase = "TEARDOWN"});
  EXPECT_TRUE(has(refusal("--resume-run demo"), "[E_TEARDOWN]"));
  EXPECT_TRUE(has(refusal("--resume-run other"), "[E_NOT_FOUND]"));
}

}  // namespace
}  // namespace yeto::fleet::ops
