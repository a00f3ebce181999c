// SPDX-License-Identifier: Apache-2.0
// Goal: what a node makes of its machine, and of secrets. Method: texts as the tools print them.
#include <gtest/gtest.h>

#include "yeto/fleet/node/hardware.h"
#include "yeto/fleet/node/neighbours.h"

namespace yeto::fleet {
namespace {

Hardware with(const std::string& cards) {
  return parse_hardware("1000\n8\n1000000\n" + cards).value();
}

std::string unfit(const std::string& cards, const char* slot, double bytes = 0,
                  double ahead_s = 0) {
  const Status fit = preflight(with(cards), parse_fleet(slot).fleet.slots.at(0), bytes, ahead_s);
  return fit ? "" : fit.error().what;
}

TEST(Hardware, FB18CardsAreKnownByNameOrElseByMemory) {
  const std::pair<std::string, const char*> rows[] = {
      {"NVIDIA H100 80GB HBM3, 81559", "h100"},
      {"NVIDIA H100 PCIe, 81559", "h100-pcie"},
      {"NVIDIA H100 NVL, 95830", "h100-nvl"},
      {"NVIDIA A100-SXM4-40GB, 40960", "a100"},
      {"NVIDIA A100-SXM4-80GB, 81920", "a100-80gb"},
      {"NVIDIA A100 80GB PCIe, 81920", "a100-80gb-pcie"},
      {"Tesla T4, 15360", "t4"},
      {"NVIDIA L40S, 46068", "l40s"},
      {"NVIDIA A10G, 23028", "a10g"},
      {"NVIDIA GeForce RTX 4090, 24564", "rtx-4090"},
      {"NVIDIA GeForce RTX 4090 Laptop GPU, 16376", "cuda-16gb"},
      {"NVIDIA H800, 81559", "cuda-80gb"}};
  for (const auto& [said, card] : rows) {
    EXPECT_EQ(with(said + ", 570.1\n").gpus.at(0).card, card) << said;
  }
  EXPECT_EQ(slot_of(with("NVIDIA H800, 81559, 570")).value().text(), "local:1x1xcuda-80gb");
  EXPECT_EQ(slot_of(with("NVIDIA-SMI has failed\n")).value().text(), "local:1x8xcpu");
}

TEST(Hardware, FB17H2PreflightSaysWhatItHasMeasured) {
  const std::string h200 = "NVIDIA H200, 143771, 570.86.10\n";
  EXPECT_EQ(unfit(h200 + h200, "aws:2xh200"), "");
  EXPECT_EQ(unfit(h200, "aws:2xh200"), "nvidia-smi shows 1 GPUs, but the island needs 2");
  EXPECT_EQ(unfit(h200, "modal:1xh100"), "");
  EXPECT_EQ(unfit(h200, "modal:1xh100[exact]"),
            "the GPU is NVIDIA H200 with 140 GiB (h200), not h100");
  EXPECT_EQ(unfit("Tesla T4, 15360, 470.82", "aws:1xt4"),
            "the driver version is 470.82, but t4 needs 525 or newer");
  EXPECT_EQ(unfit("Tesla V100-SXM2-16GB, 16384, 535.1", "aws:1xv100"), "");
  EXPECT_EQ(unfit("NVIDIA B200, 183359, 565.57", "verda:1xb200"),
            "the driver version is 565.57, but b200 needs 570 or newer");
  EXPECT_EQ(unfit("NVIDIA B300 SXM6 AC, 275040, 575.57", "verda:1xb300"),
            "the driver version is 575.57, but b300 needs 580 or newer");
  EXPECT_EQ(unfit("", "local:1xcpu", 0, -31), "the machine's clock is off by -31 s");
  EXPECT_TRUE(unfit("", "local:1xcpu", 1e9).starts_with("the disk has"));
}

TEST(Hardware, AscendAndAppleTypesFallBackToTheirFamily) {
  const std::pair<std::string, const char*> rows[] = {
      {"Ascend 910B3, 65536", "910b3"}, {"Ascend 910B4-1, 65536", "910b4-1"},
      {"Ascend 910B2C, 65536", "910b"}, {"Ascend 310P3, 21527", ""},
      {"Apple M2, 16384", "m2"},        {"Apple M2 Max, 65536", "m2-max"},
      {"Apple M9 Pro, 65536", "apple"}};
  for (const auto& [said, card] : rows) {
    EXPECT_EQ(with(said + ", 25.2\n").gpus.at(0).card, card) << said;
  }
  const std::string npu = "Ascend 910B3, 65536, 25.2.0\n";
  EXPECT_EQ(unfit("Tesla T4, 15360, 535.1\n" + npu, "ssh:1x910b@box"), "");
  EXPECT_EQ(unfit(npu, "ssh:2x910b@box"), "npu-smi info shows 1 NPUs, but the island needs 2");
  EXPECT_EQ(unfit(npu, "ssh:1x910b4@box"),
            "the GPU is Ascend 910B3 with 64 GiB (910b3), not 910b4");
  EXPECT_EQ(unfit("Apple M2, 16384, 15.1", "ssh:1xapple@mac"), "");
  EXPECT_EQ(unfit(npu, "ssh:1xapple@mac"), "the machine is not a Mac with Apple silicon");
}

TEST(Link, RatesAreFoundSoonEvenIfOneDirectionIsSlow) {
  Nanos now = 0;
  const auto probe = [&](std::size_t up, std::size_t down) -> Status {
    now += 60 * kMillisecond + static_cast<Nanos>(8000 * up + 80 * down);
    return Unit{};
  };
  const LinkRates link = measure_link(probe, [&] { return now; }).value();
  EXPECT_EQ(link.up_kbit, 1000);
  EXPECT_EQ(link.down_kbit, 100'000);
  EXPECT_EQ(link.rtt_us, 60'000);
  EXPECT_LT(now, 5 * kSecond);
}

}  // namespace
}  // namespace yeto::fleet
