// SPDX-License-Identifier: Apache-2.0
// Goal: the --gpu grammar, its refusals with byte offsets, and parse ∘ print = identity.
// Method: tables of texts; random fleets and random bytes from printed seeds.
#include "yeto/fleet/spec/gpu.h"
#include "yeto/base/sanitizers_testing.h"

#include <gtest/gtest.h>

#include "yeto/base/format.h"
#include "yeto/base/rng.h"
#include "yeto/fleet/spec/hosts.h"

namespace yeto::fleet {
namespace {

FlagError only_error(std::string_view value) {
  const FleetParse parse = parse_fleet(value);
  EXPECT_EQ(parse.errors.size(), 1u) << value;
  return parse.errors.empty() ? FlagError{} : parse.errors.front();
}

bool says(const FlagError& error, std::string_view part) {
  return error.text().find(part) != std::string::npos;
}

TEST(Gpu, CanonicalPrintNamesNodes) {
  EXPECT_EQ(parse_fleet("local:1xcpu,local:4xcpu").fleet.text(), "local:1x1xcpu,local:1x4xcpu");
}

// G-2
TEST(Gpu, CopiesAreExpandedInSeatOrder) {
  const FleetParse parse = parse_fleet("2*local:2xcpu,local:1xcpu");
  ASSERT_TRUE(parse.errors.empty());
  ASSERT_EQ(parse.fleet.slots.size(), 3u);
  EXPECT_EQ(parse.fleet.slots[1].count, 2);
  EXPECT_EQ(parse.fleet.slots[2].count, 1);
}

// G-1
TEST(Gpu, BlanksAndCaseDoNotMatter) {
  const FleetParse parse = parse_fleet("  LOCAL:1xCPU ,\tlocal:1X2XCpu ");
  ASSERT_TRUE(parse.errors.empty());
  EXPECT_EQ(parse.fleet.text(), "local:1x1xcpu,local:1x2xcpu");
}

// A slot that keeps every rule.
Slot random_slot(Rng& rng) {
  static constexpr const char* kClouds[] = {"aws", "gcp", "lambda", "nebius", "runpod", "verda"};
  static constexpr const char* kCards[] = {"h100", "a100-80gb", "l4", "rtx-4090"};
  Slot out;
  if (rng.below(3) == 0) {
    out.count = static_cast<int>(1 + rng.below(1024));
    return out;
  }
  out.count = static_cast<int>(1 + rng.below(8));
  out.gpu = kCards[rng.below(std::size(kCards))];
  if (rng.below(3) == 0) {
    out.cloud = "ssh";
    out.nodes = static_cast<int>(1 + rng.below(3));
    for (int i = 0; i < out.nodes; ++i) {
      out.hosts.push_back(strf("me@host{}.example:{}", i, 1 + rng.below(65535)));
    }
  } else {
    out.cloud = kClouds[rng.below(std::size(kClouds))];
    const bool one = out.cloud == "runpod" || out.cloud == "verda";
    out.nodes = one ? 1 : static_cast<int>(1 + rng.below(kNodesMax));
    out.region = rng.below(2) == 0 ? "" : "Region-1.b";
    out.zone = out.region.empty() || rng.below(2) == 0 ? "" : "zone_a";
    out.options["max"] = {"12.5", {}};
  }
  if (rng.below(2) == 0) {
    out.options["optional"] = {};
    out.options["name"] = {rng.below(2) == 0 ? "a b, [c]|d" : "left", {}};
  }
  return out;
}

// G-1
TEST(Gpu, ParseOfPrintIsIdentity) {
  const std::uint64_t seed = 20260;
  SCOPED_TRACE(seed);
  Rng rng(seed);
  for (int round = 0; round < 500; ++round) {
    FleetSpec fleet;
    for (std::uint64_t slots = 1 + rng.below(20); slots > 0; --slots) {
      fleet.slots.push_back(random_slot(rng));
      for (std::uint64_t others = rng.below(3); others > 0; --others) {
        fleet.slots.back().others.push_back(random_slot(rng));
      }
    }
    const FleetParse parse = parse_fleet(fleet.text());
    ASSERT_TRUE(parse.errors.empty()) << fleet.text() << "\n" << parse.errors.front().text();
    ASSERT_EQ(parse.fleet, fleet) << fleet.text();
  }
}

// G-1, G-3
TEST(Gpu, CanonicalText) {
  const std::pair<const char*, const char*> rows[] = {
      {"aws:8xH100-SXM", "aws:1x8xh100"},
      {"AWS:2x8xa100_80gb@us-east-1/use1-az4", "aws:2x8xa100-80gb@us-east-1/use1-az4"},
      {"gcp:8xh100[SPOT,Max=30]", "gcp:1x8xh100[max=30,spot]"},
      {"ssh:a+b.example:22", "ssh:a+b.example:22"},
      {"ssh:8xh100@a+b", "ssh:2x8xh100@a+b"},
      {"ssh:1x8x910b4", "ssh:1x8x910b4"},
      {"ssh:8xh100@box1[tp=2,backend=megatron]", "ssh:1x8xh100@box1[backend=megatron,tp=2]"},
      {"ssh:me@box1[optional]", "ssh:me@box1[optional]"},
      {"ssh:me@[::1][optional]", "ssh:me@[::1][optional]"},
      {"ssh:me@[fe80::1]:22", "ssh:me@[fe80::1]:22"},
      {"ssh:pool/lab", "ssh:pool/lab"},
      {"modal:2x8xb200", "modal:2x8xb200"},
      {"aws:8xh200|gcp:8xh200 ", "aws:1x8xh200|gcp:1x8xh200"},
      {"local:1xcpu[name=\"one, two\"]", "local:1x1xcpu[name=\"one, two\"]"},
      {"gcp:16xa100", "gcp:1x16xa100"},
  };
  for (const auto& [given, canonical] : rows) {
    const FleetParse parse = parse_fleet(given);
    ASSERT_TRUE(parse.errors.empty()) << given << "\n" << parse.errors.front().text();
    EXPECT_EQ(parse.fleet.text(), canonical);
  }
}

struct Refusal {
  const char* value;
  ErrorCode code;
  std::size_t offset;
  std::size_t length;
  const char* says;
};

void expect_refusal(const Refusal& expected, const FlagError& error) {
  EXPECT_EQ(error_name(error.code), error_name(expected.code)) << expected.value;
  EXPECT_EQ(error.offset, expected.offset) << error.text();
  EXPECT_EQ(error.length, expected.length) << error.text();
  EXPECT_TRUE(says(error, expected.says)) << error.text();
  EXPECT_FALSE(error.why.empty()) << expected.value;
  EXPECT_FALSE(error.hints.empty()) << expected.value;
}

class GpuRefusal : public ::testing::TestWithParam<Refusal> {};

// G-2, G-3, G-4
TEST_P(GpuRefusal, NamesCodeAndBytes) { expect_refusal(GetParam(), only_error(GetParam().value)); }

INSTANTIATE_TEST_SUITE_P(
    Rows, GpuRefusal,
    ::testing::Values(
        Refusal{"", ErrorCode::kGpuSyntax, 0, 1, "no island"},
        Refusal{" , ,", ErrorCode::kGpuSyntax, 0, 1, "local:1xcpu,local:1xcpu"},
        Refusal{"local:1xcpu,", ErrorCode::kGpuSyntax, 12, 1, "an island is missing"},
        Refusal{"local:8cpu", ErrorCode::kGpuSyntax, 7, 1, "local:8xcpu"},
        Refusal{"aws:8h100", ErrorCode::kGpuSyntax, 5, 1, "write aws:8xh100"},
        Refusal{"local:0xcpu", ErrorCode::kGpuCount, 6, 1, "number of cores is zero"},
        Refusal{"aws:0xh100", ErrorCode::kGpuCount, 4, 1, "number of GPUs is zero"},
        Refusal{"aws:0xh100", ErrorCode::kGpuCount, 4, 1, "1 to 8"},
        Refusal{"aws:0x8xh100", ErrorCode::kGpuCount, 4, 1, "number of nodes is zero"},
        Refusal{"aws:0x8xh100", ErrorCode::kGpuCount, 4, 1, "1 to 64"},
        Refusal{"aws:65x8xh100", ErrorCode::kGpuCount, 4, 2, "1 to 64"},
        Refusal{"0*local:1xcpu", ErrorCode::kGpuCount, 0, 1, "copies is zero"},
        Refusal{"65*local:1xcpu", ErrorCode::kGpuCount, 0, 2, "1 to 64"},
        Refusal{"local:01xcpu", ErrorCode::kGpuSyntax, 6, 2, "zero"},
        Refusal{"local:1025xcpu", ErrorCode::kGpuCount, 6, 4, "1 to 1024"},
        Refusal{"local:99999999999999999999xcpu", ErrorCode::kGpuCount, 6, 20, "above"},
        Refusal{"aws:16xh100", ErrorCode::kGpuCount, 4, 2, "1 to 8"},
        Refusal{"aws:16xh100", ErrorCode::kGpuCount, 4, 2, "aws:2x8xh100"},
        Refusal{"runpod:16xh100", ErrorCode::kGpuCount, 7, 2, "2*runpod:8xh100"},
        Refusal{"awz:8xh100", ErrorCode::kCloudUnknown, 0, 3, "did you mean aws"},
        Refusal{"awz:8xh100", ErrorCode::kCloudUnknown, 0, 3, "lambda local modal"},
        Refusal{"loca:1xcpu", ErrorCode::kCloudUnknown, 0, 4, "did you mean local"},
        Refusal{"aws:8xh101", ErrorCode::kGpuUnknown, 6, 4, "h100"},
        Refusal{"local:1xgpu", ErrorCode::kGpuUnknown, 8, 3, "name the GPU model"},
        Refusal{"H100:8", ErrorCode::kCloudUnknown, 0, 4, "aws:8xh100"},
        Refusal{"aws:8xmi300x", ErrorCode::kGpuUnknown, 6, 6, "no training backend"},
        Refusal{"local:8xtpu", ErrorCode::kGpuUnknown, 8, 3, "no training backend"},
        Refusal{"modal:2x4xh100", ErrorCode::kCloudRule, 6, 1, "8 GPUs of type h100"},
        Refusal{"modal:2x4xh100", ErrorCode::kCloudRule, 6, 1, "2*modal:4xh100"},
        Refusal{"runpod:2x8xh100", ErrorCode::kCloudRule, 7, 1, "2*runpod:8xh100"},
        Refusal{"lambda:8xh100[spot]", ErrorCode::kCloudRule, 14, 4, "no option spot"},
        Refusal{"aws:8xh100@us-east-1/us-east-1a/x", ErrorCode::kGpuSyntax, 31, 1,
                "more than one \"/\""},
        Refusal{"aws:8x910b", ErrorCode::kCloudRule, 6, 4, "only on ssh and local hosts"},
        Refusal{"aws:8xh100-pcie", ErrorCode::kCloudRule, 6, 9, "lambda or runpod"},
        Refusal{"local:1xcpu@here", ErrorCode::kCloudRule, 11, 5, "no regions"},
        Refusal{"local:1xcpu[spot]", ErrorCode::kCloudRule, 12, 4, "no option spot"},
        Refusal{"aws:8xh100[spto]", ErrorCode::kCloudRule, 11, 4, "did you mean spot"},
        Refusal{"aws:8xh100[max=cheap]", ErrorCode::kGpuSyntax, 11, 9, "dollars per hour"},
        Refusal{"aws:8xh100[disk=0]", ErrorCode::kGpuSyntax, 11, 6, "whole number"},
        Refusal{"aws:8xh100[spot=yes]", ErrorCode::kGpuSyntax, 11, 8, "takes no value"},
        Refusal{"aws:8xh100[spot,on-demand]", ErrorCode::kConflict, 11, 4, "exclude"},
        Refusal{"aws:8xh100[max=1,max=2]", ErrorCode::kGpuSyntax, 17, 5, "given twice"},
        Refusal{"aws:8xh100[spot", ErrorCode::kGpuSyntax, 15, 1, "close the bracket"},
        Refusal{"aws:8xh100[name=\"a]", ErrorCode::kGpuSyntax, 19, 1, "not closed"},
        Refusal{"ssh:3x8xh100@a+b", ErrorCode::kGpuCount, 4, 1, "3 nodes do not match 2 hosts"},
        Refusal{"ssh:a:99999", ErrorCode::kGpuSyntax, 6, 5, "1 to 65535"},
        Refusal{"ssh:[zz]", ErrorCode::kGpuSyntax, 4, 1, "IPv6"},
        Refusal{"local:1xcpu!", ErrorCode::kGpuSyntax, 11, 1, "text after the island"},
        Refusal{"1xcpu", ErrorCode::kGpuSyntax, 0, 5, "local:"},
        Refusal{"local:", ErrorCode::kGpuSyntax, 6, 1, "number of cores"},
        Refusal{"local:1xcpu[tp=65]", ErrorCode::kRange, 12, 5, "tp is above 64"},
        Refusal{"aws:8xh100[ranks=2]", ErrorCode::kCloudRule, 11, 7, "no option ranks"},
        Refusal{"local:1x", ErrorCode::kGpuSyntax, 8, 1, "a GPU type"},
        Refusal{"x*local:1xcpu", ErrorCode::kGpuSyntax, 0, 2, "needs a number"},
        Refusal{"2x*local:1xcpu", ErrorCode::kGpuSyntax, 1, 1, "expected \"*\""}));

class GpuLaunch : public ::testing::TestWithParam<Refusal> {};

TEST_P(GpuLaunch, WhatThisBuildLacksIsRefusedByName) {
  const FleetParse parse = parse_fleet(GetParam().value);
  ASSERT_TRUE(parse.errors.empty()) << parse.errors.front().text();
  const std::vector<FlagError> errors = launch_refusals(parse.fleet, GetParam().value);
  ASSERT_EQ(errors.size(), 1u);
  expect_refusal(GetParam(), errors.front());
}

INSTANTIATE_TEST_SUITE_P(Rows, GpuLaunch,
                         ::testing::Values(Refusal{"3*modal:2x8xh100", ErrorCode::kNotInBuild, 8, 1,
                                                   "multi-node island"},
                                           Refusal{"aws:8xh100|local:2x8x910b4",
                                                   ErrorCode::kNotInBuild, 17, 1, "multi-node"}));

TEST(Gpu, G3SlotsWithoutHostsTakeThoseThatFit) {
  const auto hosts = parse_hosts(
      "- {host: a, gpu: 8xh100, pool: lab}\n- {host: me@b:22, gpu: 4xh100}\n- {host: c, gpu: "
      "2xcpu, pool: lab}\n",
      "hosts.yaml");
  const auto taken = [&](const char* slot) {
    return FleetSpec{on_hosts(parse_fleet(slot).fleet.slots.at(0), hosts.value())}.text();
  };
  EXPECT_EQ(taken("ssh:8xh100"), "ssh:1x8xh100@a");
  EXPECT_EQ(taken("ssh:2x4xh100"), "ssh:2x4xh100@a+me@b:22");
  EXPECT_EQ(taken("ssh:pool/lab"), "ssh:1x8xh100@a,ssh:1x2xcpu@c");
  EXPECT_EQ(taken("ssh:2x8xh100"), "");
  EXPECT_EQ(parse_hosts("\n- {host: a, gpus: 8xh100}", "hosts.yaml").error().where, "hosts.yaml:2");
}

TEST(Gpu, H3HostsCostWhatTheirLinesSay) {
  const auto hosts = parse_hosts(
      "- {host: a, gpu: 8xh100, price: 12.5}\n- {host: b, gpu: 8xh100, pool: lab, price: 2}", "f");
  const auto price = [&](const char* slot) {
    const HostAssignment assigned = assign_hosts(parse_fleet(slot).fleet.slots, hosts.value());
    return price_of_hosts(assigned.slots.at(0), hosts.value());
  };
  EXPECT_EQ(price("ssh:3x8xh100@a+b+unlisted"), 14.5);
  EXPECT_EQ(price("ssh:pool/lab"), 2);
  EXPECT_EQ(price("local:1xcpu"), 0);
  for (const char* wrong : {"-1", "cheap", "[1]"}) {
    EXPECT_FALSE(parse_hosts(strf("- {{host: a, gpu: 8xh100, price: {}}}", wrong), "f")) << wrong;
  }
}

TEST(Gpu, EachIslandGetsHostsOfItsOwn) {
  const auto hosts =
      parse_hosts("- {host: a, gpu: 8xh100, pool: lab}\n- {host: b, gpu: 8xh100, pool: lab}", "f");
  const auto assign = [&](const char* fleet) {
    return assign_hosts(parse_fleet(fleet).fleet.slots, hosts.value());
  };
  for (const char* fleet : {"2*ssh:8xh100@pool/lab", "2*ssh:8xh100@a|ssh:8xh100@b"}) {
    EXPECT_EQ(FleetSpec{assign(fleet).slots}.text(), "ssh:1x8xh100@a,ssh:1x8xh100@b");
    EXPECT_TRUE(assign(fleet).shortages.empty());
  }
  EXPECT_EQ(FleetSpec{assign("ssh:8xh100,ssh:8xh100@a").slots}.text(),
            "ssh:1x8xh100@b,ssh:1x8xh100@a");
  for (const char* fleet : {"4*ssh:8xh100@pool/lab", "ssh:8xh100@pool/Lab"}) {
    ASSERT_EQ(assign(fleet).shortages.size(), 1U);
    EXPECT_TRUE(assign(fleet).shortages.front().ends_with("the pools are: lab"));
  }
  EXPECT_NE(parse_hosts("- {host:\u00a0a, gpu: 8xh100}", "f").error().hint.find("no-break space"),
            std::string::npos);
}

TEST(Gpu, TooManySlotsAreRefusedAsOne) {
  const FlagError error =
      only_error("64*local:1xcpu,64*local:1xcpu,64*local:1xcpu,64*local:1xcpu,local:1xcpu");
  EXPECT_EQ(error.code, ErrorCode::kGpuCount);
  EXPECT_TRUE(says(error, "257")) << error.text();
}

TEST(Gpu, EachBadSlotIsReported) {
  EXPECT_EQ(parse_fleet("local:0xcpu,local:1xcpu,awz:1xcpu").errors.size(), 2u);
}

TEST(Gpu, CaretStandsUnderTheByte) {
  EXPECT_NE(only_error("local:8cpu").text().find("  --gpu local:8cpu\n               ^\n"),
            std::string::npos)
      << only_error("local:8cpu").text();
}

TEST(Gpu, RandomBytesGiveOffsetsInsideTheValue) {
  const std::uint64_t seed = 77;
  SCOPED_TRACE(seed);
  Rng rng(seed);
  const std::string letters = "local:1x4xcpu,*|[]@ 0awsh+/=\"\xc3\xa4:";
  for (int round = 0; round < search_size(20000); ++round) {
    std::string value;
    for (std::uint64_t i = rng.below(24); i > 0; --i) {
      value += letters[rng.below(letters.size())];
    }
    for (const FlagError& error : parse_fleet(value).errors) {
      ASSERT_LE(error.offset, value.size()) << value;
      ASSERT_LE(error.offset + error.length, value.size() + 1) << value;
      ASSERT_FALSE(error.text().empty());
    }
  }
}

}  // namespace
}  // namespace yeto::fleet
