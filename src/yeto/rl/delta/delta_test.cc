// SPDX-License-Identifier: Apache-2.0
#include "yeto/rl/delta/delta.h"

#include <gtest/gtest.h>

#include <bit>
#include <cmath>
#include <numeric>
#include <vector>

#include "yeto/base/rng.h"
#include "yeto/tensor/bf16.h"

namespace yeto::rl {
namespace {

using Block = std::vector<std::uint16_t>;

// Also checks that both kinds of loops write the same bytes and read them back.
Bytes round_trip(const Block& before, const Block& after) {
  Bytes delta = encode_delta(before, after);
  EXPECT_EQ(delta, encode_delta(before, after, DeltaLoops::kPortable));
  for (const DeltaLoops loops : {DeltaLoops::kBest, DeltaLoops::kPortable}) {
    Block values = before;
    EXPECT_TRUE(apply_delta(delta, values, loops));
    EXPECT_TRUE(values == after);
  }
  return delta;
}

TEST(Delta, EveryBitPatternRoundTripsAsOldValueNewValueAndStep) {
  Block all(65536);
  std::iota(all.begin(), all.end(), std::uint16_t{0});
  // Zero, minus zero, infinity and two kinds of NaN.
  for (const int pattern : {0x0000, 0x8000, 0x7f80, 0x7fc0, 0xffff}) {
    const Block same(all.size(), static_cast<std::uint16_t>(pattern));
    round_trip(all, same);
    round_trip(same, all);
  }
}

TEST(Delta, AnySizeAndShareOfChangesRoundTrips) {
  Rng rng(1);
  for (const std::size_t size : {0U, 1U, 63U, 64U, 65U, 128U, 1000U, 20001U}) {
    for (const double share : {0.0, 0.001, 0.03, 0.5, 1.0}) {
      Block before(size);
      Block after(size);
      for (std::size_t i = 0; i < size; ++i) {
        before[i] = static_cast<std::uint16_t>(rng.below(65536));
        const std::uint64_t step = rng.below(2) == 0 ? 1 : rng.below(65536);
        after[i] = static_cast<std::uint16_t>(before[i] + (rng.uniform() < share ? step : 0));
      }
      EXPECT_EQ(round_trip(before, after).empty(), before == after);
    }
  }
}

TEST(Delta, ALongGapAfterDenseChangesRoundTrips) {
  const Block before(100000, 0x3f80);
  Block after = before;
  std::fill_n(after.begin(), 60000, 0x3f81);
  after.back() = 0x3f7f;
  round_trip(before, after);
}

TEST(Delta, ASmallStepOnWeightsBeatsTheEntropyOfItsPositions) {
  Rng rng(2);
  Block before(1U << 18U);
  Block after(before.size());
  double changed = 0;
  for (std::size_t i = 0; i < before.size(); ++i) {
    const auto weight = static_cast<float>(0.04 * (rng.uniform() + rng.uniform() - 1));
    before[i] = bf16_from_f32(weight);
    after[i] = bf16_from_f32(weight + static_cast<float>(1e-6 * (rng.uniform() - 0.5)));
    changed += before[i] != after[i] ? 1 : 0;
  }
  const double p = changed / static_cast<double>(before.size());
  const double bound = -p * std::log2(p) - (1 - p) * std::log2(1 - p) + 1.3 * p;
  EXPECT_LT(8 * static_cast<double>(round_trip(before, after).size()),
            bound * static_cast<double>(before.size()));
}

TEST(Delta, TheBytesOfTheFormatStayTheSame) {
  EXPECT_EQ(hex(round_trip({0x3f80, 0x3c00, 0x0000, 0xbf80}, {0x3f81, 0x3c00, 0x8000, 0xbf7d})),
            "0000007e7e020b0400feffff062ba000");
}

TEST(Delta, ATruncatedOrExtendedDeltaAndAShorterBlockAreRefused) {
  const Block before(500, 0x3f80);
  Block after = before;
  after[7] = 0x3f81;
  after[499] = 0x4000;
  Bytes delta = encode_delta(before, after);
  for (std::size_t size = 1; size < delta.size(); ++size) {
    Block values = before;
    EXPECT_FALSE(apply_delta(ByteView(delta).first(size), values)) << size;
  }
  Block shorter(499, 0x3f80);
  EXPECT_FALSE(apply_delta(delta, shorter));
  delta.push_back(0);
  Block values = before;
  EXPECT_FALSE(apply_delta(delta, values));
}

}  // namespace
}  // namespace yeto::rl
