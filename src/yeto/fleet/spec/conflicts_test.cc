// SPDX-License-Identifier: Apache-2.0
// Flags of a launch that do not fit each other or the fleet are rejected.
#include "yeto/fleet/spec/conflicts.h"

#include <gtest/gtest.h>

#include <algorithm>

#include "yeto/base/words.h"

namespace yeto::fleet {
namespace {

using Args = std::vector<std::string>;
using config::ParsedLine;

Args plus(Args more) {
  more.insert(more.begin(), {"--gpu", "local:1xcpu", "--model", "m", "--data", "d.jsonl"});
  return more;
}

ParsedLine launch(const Args& args) { return config::parse_line(config::kLaunch, args); }

TEST(Conflicts, HeldOutRowsComeFromOnePlace) {
  const auto refused = [](const Args& more) {
    const std::vector<FlagError> errors = launch_conflicts(launch(plus(more)).values, 2);
    return errors.empty() ? "" : errors.front().what;
  };
  EXPECT_EQ(refused({"--val-fraction=0.1"}), "");
  EXPECT_EQ(refused({"--val-data=v", "--val-rows=0"}), "");
  EXPECT_EQ(refused({"--val-data=v", "--val-fraction=0.1"}),
            "--val-data and --val-fraction exclude each other");
  EXPECT_EQ(refused({"--val-fraction=0.1", "--val-rows=2"}),
            "--val-rows and --val-fraction exclude each other");
}

TEST(Conflicts, ConflictsNameBothFlags) {
  ParsedLine line = launch(plus({"--recover-timeout=5", "--no-island-relaunch", "--quorum=3",
                                 "--start-quorum=9", "--val-data=v", "--val-rows=3"}));
  ASSERT_TRUE(line.errors.empty());
  const std::vector<FlagError> errors = launch_conflicts(line.values, 2);
  ASSERT_EQ(errors.size(), 4u);
  EXPECT_EQ(errors[0].flag, "--quorum");
  EXPECT_NE(errors[2].what.find("--no-island-relaunch"), std::string::npos);
  EXPECT_TRUE(
      launch_conflicts(launch(plus({"--no-island-relaunch", "--quorum=2"})).values, 2).empty());
}

TEST(Conflicts, WhatTheMachinesWouldPassOverIsRefused) {
  const auto refused = [](Args args) {
    args.insert(args.end(),
                {"--disk-size=200", "--syncer-memory=8", "--spot", "--controller-poll=1"});
    std::string out;
    for (const FlagError& error : launch_conflicts(launch(args).values, 1)) {
      out += error.flag;
    }
    return out;
  };
  EXPECT_EQ(refused({"--gpu=ssh:a", "--no-cache"}), "--disk-size--syncer-memory--spot--no-cache");
  EXPECT_EQ(refused({"--gpu=ssh:a", "--syncer-region=aws/us-west-2"}), "--spot");
  EXPECT_EQ(refused({"--gpu=aws:1xl4", "--syncer-region=ssh:a"}), "--syncer-memory");
  EXPECT_EQ(refused({"--gpu=aws:1xl4", "--controller=local"}), "--syncer-memory");
  EXPECT_EQ(refused({"--gpu=ssh:a|aws:1xl4", "--kernel-backend=liger"}), "");
  EXPECT_EQ(refused({"--budget=9"}), "");
  EXPECT_EQ(refused({"--gpu=aws:1xl4,ssh:1xcpu@a", "--kernel-backend=liger",
                     "--attention-backend=flash-attn-2"}),
            "--kernel-backend--attention-backend");
}

TEST(Conflicts, AnAlternativeWithOneCardCannotShareAModelOutEither) {
  const auto refusals = [](const char* fleet) {
    const Args line{"--model=m", "--data=d", "--shard=fsdp", "--gpu", fleet};
    return launch_conflicts(launch(line).values, 1).size();
  };
  EXPECT_EQ(refusals("aws:4xl4|aws:8xl4"), 0U);
  EXPECT_EQ(refusals("aws:4xl4|aws:1xl40s"), 1U);
}

TEST(Conflicts, AModelIsSharedOutToSeveralRanksOnly) {
  const auto refused = [](const Args& more) {
    return launch_conflicts(launch(plus(more)).values, 2);
  };
  EXPECT_TRUE(refused({"--shard=fsdp", "--ranks=2"}).empty());
  EXPECT_TRUE(refused({"--shard=ddp"}).empty());
  const std::vector<FlagError> errors = refused({"--shard=fsdp"});
  ASSERT_EQ(errors.size(), 1u);
  EXPECT_EQ(errors[0].flag, "--shard");
  EXPECT_NE(errors[0].hints.at(0).find("--ranks 2"), std::string::npos);
}

TEST(Conflicts, ARunHasOneParent) {
  const auto refused = [](const Args& more) {
    std::string out;
    for (const FlagError& error : launch_conflicts(launch(plus(more)).values, 2)) {
      out += error.flag;
    }
    return out;
  };
  EXPECT_EQ(refused({"--resume-from=a", "--allow-weights-only", "--adapter-signer=k"}), "");
  EXPECT_EQ(refused({"--branch-from=a", "--adapter-sha256=00"}), "");
  EXPECT_EQ(refused({"--branch-from=a", "--resume-from=b"}), "--branch-from");
  EXPECT_EQ(refused({"--branch-from=a", "--allow-weights-only"}), "--allow-weights-only");
  EXPECT_EQ(refused({"--adapter-sha256=00", "--adapter-signer=k"}),
            "--adapter-sha256--adapter-signer");
}

TEST(Conflicts, AFlagThatThisFleetDoesNotUseGetsAWarning) {
  struct Case {
    const char* flag;
    const char* unused_on;
    const char* used_on;
  };
  const Case cases[] = {
      {"--uplink=100", "ssh:1xcpu@a", "local:1xl4"},
      {"--downlink=100", "local:1xcpu", "aws:1xl4"},
      {"--rtt=20", "local:1xcpu", "ssh:box"},
      {"--weights-gb=2", "local:1xcpu", "local:1xl4"},
      {"--offline", "local:1xcpu", "aws:1xl4"},
      {"--strict-capacity-check", "local:1xcpu", "aws:1xl4"},
      {"--budget=9", "local:1xl4", "ssh:box"},
      {"--max-cost=9", "local:1xcpu", "aws:1xl4"},
      {"--retry-until-up", "local:1xcpu", "ssh:box"},
      {"--controller-poll=5", "local:1xcpu", "local:2x1xcpu"},
      {"--orphan-timeout=50", "local:1xcpu", "ssh:box"},
      {"--offer-timeout=50", "ssh:box", "ssh:box|aws:1xl4"},
      {"--modal-gpu-exact", "aws:1xl4", "modal:1xl4"},
      {"--modal-retries=1", "aws:1xl4", "modal:1xl4"},
      {"--modal-timeout-s=900", "aws:1xl4", "modal:1xl4"},
  };
  const auto warnings = [](config::Verb verb, const Args& args) {
    return fleet_warnings(verb, config::parse_line(verb, args).values);
  };
  for (const Case& one : cases) {
    const Args found = warnings(config::kLaunch, {"--gpu", one.unused_on, one.flag});
    ASSERT_EQ(found.size(), 1U) << one.flag;
    EXPECT_TRUE(found[0].starts_with(split(one.flag, '=')[0] + " has no effect ")) << found[0];
    EXPECT_EQ(warnings(config::kLaunch, {"--gpu", one.used_on, one.flag}), Args{}) << one.flag;
    EXPECT_EQ(warnings(config::kLaunch, {one.flag}), Args{}) << "the fleet is yet to be chosen";
  }
  EXPECT_EQ(std::ranges::count_if(
                config::flag_table(),
                [](const config::FlagSpec& spec) { return spec.only_with.starts_with('@'); }),
            std::ssize(cases));
  EXPECT_EQ(warnings(config::kShape,
                     {"--gpu=local:1xcpu", "--uplink=1", "--tuning=full", "--lora-r=8", "--spot"}),
            Args{"--spot has no effect: --gpu names no rented machine"});
}

TEST(Conflicts, JsonErrorsKeepOffsets) {
  const std::string text = config::errors_as_json(parse_fleet("local:8cpu").errors);
  EXPECT_NE(text.find("\"schema\": \"yeto.error/1\""), std::string::npos);
  EXPECT_NE(text.find("\"offset\": 7"), std::string::npos) << text;
}

}  // namespace
}  // namespace yeto::fleet
