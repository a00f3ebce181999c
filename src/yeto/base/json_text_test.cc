// SPDX-License-Identifier: Apache-2.0
// Goal: nesting is counted as a JSON parser counts it. Method: texts at the limit.
#include "yeto/base/json_text.h"

#include <gtest/gtest.h>

namespace yeto {
namespace {

std::string nested_lists(int depth) {
  const auto count = static_cast<std::size_t>(depth);
  return std::string(count, '[') + std::string(count, ']');
}

TEST(JsonText, TheLimitIsExact) {
  EXPECT_FALSE(nested_too_deeply(nested_lists(kJsonDepthMax)));
  EXPECT_TRUE(nested_too_deeply("{\"a\":" + nested_lists(kJsonDepthMax) + "}"));
  EXPECT_FALSE(nested_too_deeply("[" + nested_lists(150) + "," + nested_lists(150) + "]"));
}

TEST(JsonText, BracketsInStringsDoNotCount) {
  const std::string deep = nested_lists(1000);
  EXPECT_FALSE(nested_too_deeply(R"(["\")" + deep + R"("])"));
  EXPECT_TRUE(nested_too_deeply(R"(["\\",)" + deep + "]"));
}

}  // namespace
}  // namespace yeto
