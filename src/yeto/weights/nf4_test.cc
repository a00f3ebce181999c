// SPDX-License-Identifier: Apache-2.0
// Goal: codes and scales are those of bitsandbytes, and what comes back is the nearest level.
// Method: golden digests of what bitsandbytes 0.50 packs for `fixture` (tests/sft/test_nf4.py
// holds the same ones), and the nearest level searched for plainly.
#include "yeto/weights/nf4.h"

#include <gtest/gtest.h>

#include <cmath>

#include "yeto/base/bytes.h"
#include "yeto/base/digest.h"

namespace yeto::weights {
namespace {

// Multiples of 1/1024 whose sums are exact in any order, with blocks of zeros and of one value.
std::vector<float> fixture() {
  std::vector<float> values(64 * 600);
  std::uint32_t state = 1;
  for (std::size_t i = 0; i < values.size(); ++i) {
    state = state * 1664525U + 1013904223U;
    const int range = 1 << (2 + i / 64 % 9);
    const int drawn = static_cast<int>(state >> 16) % (2 * range + 1) - range;
    values[i] = i / 64 % 50 == 7 ? 0.0F : static_cast<float>(drawn) / 1024.0F;
  }
  return values;
}

template <class T>
std::string digest_of(const std::vector<T>& values) {
  return hex(sha256(as_bytes_view(std::span<const T>(values)))).substr(0, 16);
}

TEST(Nf4, GoldenCodesAndScales) {
  const Nf4 plain = nf4_quantize(fixture(), false);
  const Nf4 doubled = nf4_quantize(fixture(), true);
  EXPECT_EQ(digest_of(plain.codes), "848b242177583256");
  EXPECT_EQ(digest_of(plain.scales), "0df70533ad43ef55");
  EXPECT_EQ(doubled.codes, plain.codes);
  EXPECT_EQ(digest_of(doubled.scale_codes), "f00b1ca517eff54f");
  EXPECT_EQ(digest_of(doubled.scales), "c8bff699f0e64764");
  EXPECT_EQ(doubled.mean, 0.21154622733592987F);
}

TEST(Nf4, EachValueComesBackAsItsNearestLevel) {
  const std::vector<float> values = fixture();
  const Nf4 packed = nf4_quantize(values, false);
  std::vector<float> back(values.size());
  nf4_dequantize(packed, back);
  for (std::size_t i = 0; i < values.size(); ++i) {
    const float scale = packed.scales[i / kNf4Block];
    float nearest = 2 * scale;
    for (const float level : nf4_levels()) {
      nearest = std::min(nearest, std::fabs(values[i] - level * scale));
    }
    ASSERT_NEAR(std::fabs(values[i] - back[i]), nearest, 1e-6F * scale) << i;
  }
}

TEST(Nf4, DoubledScalesStayWithinHalfAStep) {
  const Nf4 plain = nf4_quantize(fixture(), false);
  const Nf4 doubled = nf4_quantize(fixture(), true);
  std::vector<float> exact(plain.values);
  std::vector<float> near(plain.values);
  nf4_dequantize(plain, exact);
  nf4_dequantize(doubled, near);
  for (std::size_t i = 0; i < exact.size(); ++i) {
    // The widest gap between levels is 0.9/64 of the largest magnitude in the group.
    ASSERT_NEAR(exact[i], near[i], 0.00705F * doubled.scales[i / kNf4Block / kNf4Group]) << i;
  }
}

TEST(Nf4, RoundingByPartsIsPackingAndUnpacking) {
  std::vector<float> values = fixture();
  values.resize(values.size() - 11);
  for (const bool doubled : {false, true}) {
    std::vector<float> wanted(values.size());
    nf4_dequantize(nf4_quantize(values, doubled), wanted);
    Nf4Rounding rounding(doubled);
    const std::size_t cut = kNf4Block * 300;
    rounding.add(std::span(values).first(cut));
    rounding.add(std::span(values).subspan(cut));
    rounding.finish();
    std::vector<float> found = values;
    rounding.round(300, std::span(found).subspan(cut));
    rounding.round(0, std::span(found).first(cut));
    EXPECT_EQ(found, wanted) << doubled;
  }
}

TEST(Nf4, APartOfABlockAndAnOddCount) {
  const std::vector<float> values = {0.5F, -1.0F, 0.0F};
  const Nf4 packed = nf4_quantize(values, false);
  EXPECT_EQ(packed.codes, (std::vector<std::uint8_t>{0xC0, 0x70}));
  EXPECT_EQ(packed.scales, std::vector<float>{1.0F});
  std::vector<float> back(3);
  nf4_dequantize(packed, back);
  EXPECT_EQ(back[1], -1.0F);
  EXPECT_EQ(back[2], 0.0F);
  EXPECT_TRUE(nf4_quantize({}, true).codes.empty());
}

}  // namespace
}  // namespace yeto::weights
