// SPDX-License-Identifier: Apache-2.0
// Goal: q2 has the bytes of docs/internals/protocol.md, is as good as two bits can be, and keeps
// error feedback bounded. Method: a worked block, the known optimum, and heavy-tailed values.
#include <gtest/gtest.h>

#include <cmath>
#include <limits>
#include <numbers>
#include <vector>

#include "yeto/base/rng.h"
#include "yeto/codec/codec.h"
#include "yeto/tensor/image.h"

namespace yeto::codec::q2_test {
namespace {

constexpr CodecId kQ2 = CodecId::kQ2;
using Values = std::vector<float>;

Bytes image_of(const Values& values) {
  Bytes image(encoded_bytes(kQ2, values.size()));
  EXPECT_TRUE(encode(kQ2, values, image));
  return image;
}

Values round_trip(Values values) {
  EXPECT_TRUE(decode(kQ2, image_of(values), values));
  return values;
}

// Normal values raised to a power.
Values random_values(Rng& rng, std::size_t count, int power) {
  Values out(count);
  for (float& value : out) {
    const double radius = std::sqrt(-2 * std::log(1 - rng.uniform()));
    value = static_cast<float>(
        std::pow(radius * std::cos(2 * std::numbers::pi * rng.uniform()), power));
  }
  return out;
}

double squares(const Values& values) {
  double sum = 0;
  for (const double value : values) {
    sum += value * value;
  }
  return sum;
}

TEST(Q2, HasTheDocumentedBytes) {
  Values values;
  for (int i = 0; i < 64; ++i) {
    values.insert(values.end(), {0.25F, 2.25F, -0.75F, -1.75F});
  }
  Bytes wanted{0x00, 0x3f, 0x00, 0x40};
  wanted.resize(68, 0xe4);
  EXPECT_EQ(image_of(values), wanted);
  Values some(4);
  decode_range(kQ2, wanted, 101, some);
  EXPECT_EQ(some, (Values{2, -0.5F, -2, 0.5F}));
}

TEST(Q2, KeepsZerosConstantsAndALoneValue) {
  Values lone(300);
  lone[77] = -3;
  for (const Values& values : {Values(300), Values(300, 1.5F), lone}) {
    EXPECT_EQ(round_trip(values), values);
  }
  EXPECT_TRUE(std::isfinite(round_trip({std::numeric_limits<float>::max()})[0]));
}

// The best four levels for a normal distribution lose 0.1175 of its variance.
TEST(Q2, ReachesTheLloydMaxError) {
  Rng rng(1);
  const Values values = random_values(rng, 1 << 16, 1);
  Values error(values.size());
  Bytes image = image_of(values);
  ASSERT_TRUE(encode_with_feedback(kQ2, values, error, image));
  EXPECT_NEAR(squares(error) / squares(values), 0.1175, 0.003);
}

TEST(Q2, ErrorFeedbackStaysBoundedUnderHeavyTails) {
  constexpr int kSteps = 200;
  Rng rng(2);
  Values residual(1000);
  Bytes image = image_of(residual);
  double pushed = 0;
  double kept = 0;
  for (int step = 0; step < kSteps; ++step) {
    const Values values = random_values(rng, residual.size(), 5);
    ASSERT_TRUE(encode_with_feedback(kQ2, values, residual, image));
    pushed += squares(values);
    kept += squares(residual);
  }
  EXPECT_LT(kept, pushed) << "less than one push is held back";
}

TEST(Q2, RefusesBadMagnitudes) {
  for (const float bad : {NAN, INFINITY, -INFINITY}) {
    EXPECT_FALSE(scales_finite(kQ2, image_of({1, bad})));
  }
  for (const std::size_t at : {0, 2, 68, 70}) {
    for (const std::uint8_t high_byte : {0x7f, 0xbf}) {  // Infinity and −1.
      Bytes image = image_of(Values(300));
      image[at] = 0x80;
      image[at + 1] = high_byte;
      EXPECT_FALSE(check_image(kQ2, image, 300));
    }
  }
}

}  // namespace
}  // namespace yeto::codec::q2_test
