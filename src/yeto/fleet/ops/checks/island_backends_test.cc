// SPDX-License-Identifier: Apache-2.0
// Fleets that mix backends and devices: what each island is told, what is checked, what is refused.
#include "yeto/fleet/control/inputs.h"
#include "yeto/fleet/ops/ops_testing.h"
#include "yeto/fleet/run/commands.h"

namespace yeto::fleet::ops {
namespace {

class IslandBackendsTest : public OpsTest {
 protected:
  // The check records its arguments. With Megatron an island makes fewer steps.
  IslandBackendsTest() {
    put("check.sh", R"sh(
echo "$*" >> "$YETO_HOME/checks"
case "$*" in
  *=megatron*) echo '{"steps": 200, "warnings": ["all", "of megatron"]}';;
  *=mlx*) [ -e "$YETO_HOME/no-mlx" ] && more=', "missing_framework": "MLX", "install_torch": "pip"'
    echo "{\"steps\": 400$more}";;
  *) echo '{"steps": 400, "warnings": ["all"]}';;
esac)sh");
    // This machine has three NPUs and an Apple GPU.
    put("npu-smi",
        "#!/bin/sh\nfor n in 0 1 2; do echo \"| $n 910B3 | OK |\"; "
        "echo '| 0 | 0000:C1:00.0 | 0 0 / 0 3397 / 65536 |'; done");
    put("uname", "#!/bin/sh\n[ $1 = -s ] && echo Darwin || echo arm64");
    put("sysctl", "#!/bin/sh\n[ $2 = hw.memsize ] && echo 17179869184 || echo Apple M2");
    put("sw_vers", "#!/bin/sh\necho 15.1");
    ::setenv("PATH", (home_.path().string() + ":" + path_).c_str(), 1);
  }
  ~IslandBackendsTest() override { ::setenv("PATH", path_.c_str(), 1); }

  // "BACKEND DEVICE RANKS TP PP EP" of a command line.
  static std::string settings_in(const std::vector<std::string>& words) {
    const FlagValues values = config::parse_line(config::kLearner, words).values;
    std::string out = values.text("island-backend");
    for (const FlagName flag :
         FlagNames{"device", "ranks", "tensor-parallel", "pipeline-parallel", "expert-parallel"}) {
      out += " " + values.text(flag);
    }
    return out;
  }
  static std::string settings_of(const Launch& launch, int seat) {
    const Slot& slot = launch.record.islands.at(static_cast<std::size_t>(seat));
    return settings_in(island_flags(launch.record, launch.paths, seat, slot));
  }
  static std::string variables_of(const Launch& launch, int seat) {
    return joined(seat_env(launch.record, launch.paths, seat));
  }

  const std::string path_ = variable("PATH");
};

TEST_F(IslandBackendsTest, EachIslandGetsItsOwnBackendDeviceAndLayout) {
  const Launch launch = prepared(
      "--tensor-parallel 2 --gpu local:1xcpu,local:1xm2,local:2xcpu[backend=megatron,ranks=2],"
      "local:4xh100[backend=megatron,tp=1,pp=2,ep=2],local:2x910b3");
  EXPECT_EQ(settings_of(launch, 0), "torch cpu 1 1 1 1");
  EXPECT_EQ(settings_of(launch, 1), "mlx auto 1 1 1 1");
  EXPECT_EQ(settings_of(launch, 2), "megatron cpu 2 2 1 1");
  EXPECT_EQ(settings_of(launch, 3), "megatron cuda 4 1 2 2");
  EXPECT_EQ(settings_of(launch, 4), "torch npu 2 1 1 1");
}

TEST_F(IslandBackendsTest, LocalIslandsCountOnlyTheAcceleratorsOfTheirKind) {
  const std::string fleet =
      "--gpu local:1xcpu,local:1x910b3,local:2xh100,local:2x910b3,local:1xh100";
  const Launch launch = prepared(fleet);
  EXPECT_EQ(variables_of(launch, 0), "");
  EXPECT_EQ(variables_of(launch, 1), "ASCEND_RT_VISIBLE_DEVICES=0 YETO_FIRST_CARD=0");
  EXPECT_EQ(variables_of(launch, 2), "YETO_FIRST_CARD=0");
  EXPECT_EQ(variables_of(launch, 3), "ASCEND_RT_VISIBLE_DEVICES=1,2 YETO_FIRST_CARD=0");
  EXPECT_EQ(variables_of(launch, 4), "YETO_FIRST_CARD=2");
  EXPECT_EQ(variables_of(prepared(fleet + " --env ASCEND_RT_VISIBLE_DEVICES=4,5,6"), 3),
            "YETO_FIRST_CARD=1");
}

TEST_F(IslandBackendsTest, EachBackendAndLayoutIsCheckedOnce) {
  const Launch launch = prepared(
      "--gpu local:1xcpu,local:1xcpu[ranks=3],2*local:1xcpu[backend=mlx],"
      "2*local:1xcpu[backend=megatron,ranks=2,tp=2],local:1xcpu[backend=megatron,ranks=2,pp=2]");
  std::vector<std::string> checked;
  for (const std::string& line : split(read_text_file(home_ / "checks").value(), '\n')) {
    if (const std::vector<std::string> words = split(line, ' '); !line.empty()) {
      checked.push_back(settings_in({words.begin() + 2, words.end()}));
    }
  }
  EXPECT_EQ(checked, (std::vector<std::string>{"torch auto 3 1 1 1", "mlx auto 1 1 1 1",
                                               "megatron auto 2 2 1 1", "megatron auto 2 1 2 1"}));
  EXPECT_EQ(launch.check.steps, 200);
  EXPECT_EQ(launch.check.warnings, (std::vector<std::string>{"all", "of megatron"}));
}

TEST_F(IslandBackendsTest, AMissingFrameworkRefusesOnlyItsOwnLocalIslands) {
  put("no-mlx", "");
  EXPECT_EQ(refusal("--gpu local:1xcpu,ssh:1xm2@box1"), "accepted");
  EXPECT_TRUE(has(refusal("--gpu local:1xcpu,local:1xm2"),
                  "local:1x1xm2 runs on this machine, which has no MLX"));
}

TEST_F(IslandBackendsTest, NodesInstallOnlyWhatTheirBackendNeeds) {
  const RunRecord record = prepared("--gpu local:1xcpu").record;
  const auto extras = [&](const char* slot) {
    return node_spec(record, 0, parse_fleet(slot).fleet.slots.at(0)).extras;
  };
  EXPECT_EQ(extras("ssh:1xapple@mac"), "mlx,object-store");
  EXPECT_EQ(extras("ssh:8x910b@box"), "train,data,object-store,ascend");
  EXPECT_EQ(extras("aws:8xh100[backend=megatron]"),
            "train,data,object-store,qlora,linear-attention,megatron");
}

TEST_F(IslandBackendsTest, WhatDoesNotFitIsRefusedBeforeTheCheck) {
  const std::string rl = " --training-mode rl --reward-function rewards:score";
  const std::pair<std::string, const char*> rows[] = {
      {"local:1xcpu --tensor-parallel 2", "needs an island with the megatron backend"},
      {"local:2xcpu[ranks=2,ep=2]", "the torch backend does not support ep=2"},
      {"local:2xcpu[backend=megatron,tp=2]",
       "tp=2 does not divide the number of trainer devices (1)"},
      {"local:6xh100[pp=2] --island-backend megatron --expert-parallel 2",
       "--expert-parallel 2 times pp=2 does not divide the number of trainer devices (6)"},
      {"local:1xcpu|local:2xh100[backend=megatron,tp=4]", "a divisor of 2"},
      {"local:2xcpu[backend=mlx] --ranks 2", "an MLX island has one process"},
      {"2*local:2x910b", "shows 3 NPUs, but the island needs 4"},
      {"local:1xm4", "is Apple M2 with 16 GiB (m2), not m4"},
      {"local:1xm2[backend=torch]", "only the mlx backend trains on Apple GPUs"},
      {"local:1xh100 --island-backend mlx", "the mlx backend does not train on cuda"},
      {"local:1x910b3[backend=megatron]", "the megatron backend does not train on npu"},
      {"local:1xh100 --device npu", "--device npu does not fit"},
      {"local:1x910b3 --optimizer adamw-8bit", "does not run on npu"},
      {"local:1xm2 --model-kind diffusion", "does not support diffusion"},
      {"local:1xm2" + rl, "does not support RL"},
      {"local:1x910b3" + rl, "RL does not run on Ascend"},
      {"local:1xcpu --rl-rollout-fleet local:1xcpu[ranks=2]" + rl, "not apply to a rollout island"},
  };
  for (const auto& [words, message] : rows) {
    EXPECT_TRUE(has(refusal("--gpu " + words), message)) << words;
  }
  EXPECT_FALSE(std::filesystem::exists(home_ / "checks"));
}

TEST_F(IslandBackendsTest, AnRlRunStoresItsBackendAndLayoutUntilItsMachinesChange) {
  put("model/config.json", R"({"model_type": "llama", "num_hidden_layers": 80, "hidden_size": 8192,
      "num_attention_heads": 64, "num_key_value_heads": 8, "intermediate_size": 28672,
      "vocab_size": 128256})");
  put("check.sh", R"sh(
for word; do case $word in --out-dir=*) mkdir "${word#*=}/code";; esac; done
case "$*" in *--device=cpu*) name=native;; *) name=miles;; esac
echo "{\"rl\": {\"backend\": \"$name\"}}")sh");
  const auto choices = [&](const std::string& more) {
    const FlagValues stored = prepared("--resume-run demo" + more).record.flags;
    return strf("{} {}", stored.text("rl-backend"), stored.text("rollout-num-gpus-per-engine"));
  };
  Launch first = written("--gpu ssh:8xh100@box1 --training-mode rl --reward-function math");
  EXPECT_EQ(read_run_record(first.paths).value().flags.text("rl-backend"), "miles");
  leave(first, {.state = RunState::kStopped});
  EXPECT_EQ(choices(""), "miles 4");
  EXPECT_EQ(choices(" --gpu ssh:8xh200@box1"), "miles 2");
  EXPECT_EQ(choices(" --gpu local:2xcpu"), "native 1");
}

TEST_F(IslandBackendsTest, AResumedMixtureOfExpertsKeepsMilesAlthoughNativeIsFaster) {
  put("model/config.json", R"({"model_type": "qwen3_moe", "num_hidden_layers": 48,
      "hidden_size": 2048, "num_attention_heads": 32, "num_key_value_heads": 4, "head_dim": 128,
      "num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768,
      "vocab_size": 151936})");
  put("check.sh", R"sh(
for word; do case $word in --out-dir=*) mkdir "${word#*=}/code";; esac; done
echo '{"rl": {"backend": "miles"}}')sh");
  const auto backend = [&](const std::string& words) {
    return prepared(words).record.flags.text("rl-backend");
  };
  const std::string job = "--gpu ssh:8xh100@box1 --training-mode rl --reward-function math";
  EXPECT_EQ(backend(job), "native");
  Launch first = written(job + " --expert-parallel 8");
  leave(first, {.state = RunState::kStopped});
  EXPECT_EQ(backend("--resume-run demo --gpu ssh:8xh200@box1 --expert-parallel 1"), "miles");
}

TEST_F(IslandBackendsTest, AResumedRunMayChangeItsLayoutAndBuiltInBackend) {
  leave(written("--gpu local:2xcpu --ranks 2 --island-backend megatron --tensor-parallel 2"),
        {.state = RunState::kStopped});
  const std::string resume = "--resume-run demo --tensor-parallel 1 ";
  EXPECT_EQ(settings_of(prepared(resume + "--pipeline-parallel 2"), 0), "megatron auto 2 1 2 1");
  EXPECT_EQ(settings_of(prepared(resume + "--island-backend torch"), 0), "torch auto 2 1 1 1");
  EXPECT_TRUE(
      has(refusal(resume + "--island-backend mine"), "cannot change from megatron to mine"));
  EXPECT_TRUE(has(refusal("--resume-run demo --ranks 3"), "does not divide"));
}

}  // namespace
}  // namespace yeto::fleet::ops
