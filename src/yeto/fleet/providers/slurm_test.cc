// SPDX-License-Identifier: Apache-2.0
// What Yeto says to Slurm and reads from it. tests/hosts/test_slurm.py runs the real one.
#include "yeto/fleet/providers/slurm.h"

#include <gtest/gtest.h>

#include "yeto/base/words.h"
#include "yeto/fleet/spec/slurm_options.h"

namespace yeto::fleet {
namespace {

TEST(Slurm, AnIslandBecomesOptionsOfSbatch) {
  const auto options = [](const char* text) {
    return joined(sbatch_options(parse_fleet(text).fleet.slots.at(0)));
  };
  EXPECT_EQ(options("slurm:2x8xh100@GPU_long"),
            "--nodes=2 --ntasks-per-node=1 --cpus-per-task=32 --no-requeue --signal=TERM@180 "
            "--partition=GPU_long --gres=gpu:8");
  EXPECT_EQ(
      options(
          R"(slurm:2xh100[login=me@hpc:22,gres=gpu:h,cpus=3,mem=9,qos=q,account=a,time=4,sbatch="--nice=5  --time-min=2"])"),
      "--nodes=1 --ntasks-per-node=1 --cpus-per-task=3 --no-requeue --signal=TERM@60 "
      "--gres=gpu:h:2 --account=a --qos=q --time=4 --mem=9G --nice=5 --time-min=2");
}

TEST(Slurm, OptionsThatCannotWorkAreRefused) {
  for (const std::string rest : {"@a/b", "[spot]", "[time=2h]", "[time=0]", "[time=1:2:3:4]",
                                 "[time=-1]", "[dir=here]", "[login=-v]", "[login=a+b]", "[login]",
                                 "[sbatch=--requeue]", "[sbatch=--arr=1-9]", "[sbatch=-Jx]"}) {
    EXPECT_EQ(parse_fleet("slurm:1xh100" + rest).errors.size(), 1U) << rest;
  }
  EXPECT_EQ(parse_fleet("aws:8xh100[qos=high]").errors.size(), 1U);
}

TEST(Slurm, ReasonsThatWaitingCuresAreToldFromTheOthers) {
  for (const std::string reason : {"PartitionTimeLimit", "QOSMaxGRESPerJob", "InvalidAccount",
                                   "AssocGrpBillingMinutes", "JobHeldAdmin", "QOSMinGRES"}) {
    EXPECT_TRUE(never_starts("Slurm job 7: PENDING (" + reason + ")")) << reason;
  }
  for (const std::string reason : {"Priority", "Resources", "PartitionDown", "Dependency",
                                   "QOSMaxJobsPerUserLimit", "AssocGrpCPURunMinutesLimit"}) {
    EXPECT_FALSE(never_starts("Slurm job 7: PENDING (" + reason + ")")) << reason;
  }
  EXPECT_FALSE(never_starts("state unknown: Invalid user"));
}

TEST(Slurm, AJobMustFitItsPartition) {
  const Slot slot = parse_fleet("slurm:2x4xgh200[time=60]").fleet.slots.at(0);
  for (const char* limits : {"1:00:00|2", "infinite|1-infinite", ""}) {
    EXPECT_TRUE(check_partition_limits(slot, "gpu", limits)) << limits;
  }
  for (const char* limits : {"59:00|1-infinite", "infinite|1", "2-00:00:00|4-64"}) {
    EXPECT_FALSE(check_partition_limits(slot, "gpu", limits)) << limits;
  }
}

TEST(Slurm, TimesHaveTheUnitsOfSbatch) {
  EXPECT_EQ(slurm_seconds("2"), 120);
  EXPECT_EQ(slurm_seconds("2:03"), 123);
  EXPECT_EQ(slurm_seconds("1:02:03"), 3723);
  EXPECT_EQ(slurm_seconds("1-1"), 90000);
  EXPECT_EQ(slurm_seconds("1-1:02"), 90120);
  EXPECT_EQ(slurm_seconds("1-1:02:03"), 90123);
}

TEST(Slurm, OnlyYetosJobsAreListedAndAnUnknownStateIsNotGone) {
  const auto jobs = parse_squeue(
      "Welcome\n1|RUNNING|5|r-l0-a0|None\n2|RUNNING|5|yeto.../r-l0-a0|None\n"
      "3|PENDING|5|yeto.r-l0-a1|ReqNodeNotAvail, Reserved\n4|TIMEOUT|5|yeto.r-l1-a0|TimeLimit\n"
      "5|NEW_STATE|N/A|yeto.r-l2-a0|None\n");
  ASSERT_EQ(jobs.size(), 3U);
  EXPECT_EQ(jobs[0].name, "r-l0-a1");
  EXPECT_EQ(jobs[0].reason, "PENDING (ReqNodeNotAvail, Reserved)");
  EXPECT_EQ(jobs[1].presence, Presence::kGone);
  EXPECT_EQ(jobs[2].presence, Presence::kQueued);
}

TEST(Slurm, ARefusalIsToldFromALimitAndFromALostAnswer) {
  EXPECT_EQ(parse_job_id("sbatch: 12 hours left\n345;cluster\nbye"), "345");
  EXPECT_FALSE(parse_job_id("sbatch: 12"));
  const Error refused =
      sbatch_error("sbatch: error: QOSMaxWallDurationPerJobLimit\nsbatch: error: no\n");
  EXPECT_EQ(refused.code, ErrorCode::kCloudRule);
  EXPECT_EQ(refused.what, "Slurm refuses the job: QOSMaxWallDurationPerJobLimit; no");
  EXPECT_EQ(sbatch_error("QOSMaxSubmitJobPerUserLimit").code, ErrorCode::kNoCapacity);
  EXPECT_FALSE(made_nothing(sbatch_error("Socket timed out on send/recv operation").code));
  EXPECT_FALSE(made_nothing(sbatch_error("").code));
}

}  // namespace
}  // namespace yeto::fleet
