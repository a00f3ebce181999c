// SPDX-License-Identifier: Apache-2.0
// Goal: users' text cannot control a terminal, and JSON output keeps its meaning.
// Method: known sequences, and seeded random bytes.
#include "yeto/base/terminal.h"

#include <gtest/gtest.h>

#include "yeto/base/json_impl.h"
#include "yeto/base/rng.h"
#include "yeto/base/utf8.h"

namespace yeto {
namespace {

TEST(ShowControls, ControlsBecomeSignsAndTextStays) {
  EXPECT_EQ(show_controls("\x1b]0;title\a\r\b"), "␛]0;title␇␍␈");
  EXPECT_EQ(show_controls(std::string("a\0b", 3)), "a␀b");
  EXPECT_EQ(show_controls("\xc2\x9b[2J\x7f"), "\\u009b[2J\\u007f");
  EXPECT_EQ(show_controls("caf\xe9 \x9b"), "caf\\xe9 \\x9b");
  EXPECT_EQ(show_controls("é\t日本語 שלום 🙂\n"), "é\t日本語 שלום 🙂\n");
}

TEST(ShowControls, JsonKeepsItsMeaning) {
  std::string text = "\\";
  for (std::uint32_t point = 0; point < 0x2100; ++point) {
    append_utf8(point, text);
  }
  const Json json = {{"text", text}};
  EXPECT_EQ(Json::parse(show_controls(json.dump(2))), json);
}

TEST(ShowControls, RandomBytesLeaveNoControl) {
  Rng random(1);
  for (int trial = 0; trial < 2000; ++trial) {
    std::string text(12, ' ');
    for (char& byte : text) {
      byte = static_cast<char>(random.next());
    }
    const std::string shown = show_controls(text);
    ASSERT_TRUE(is_utf8(shown));
    ASSERT_EQ(shown.find_first_of("\x1b\r\a\b\x7f"), std::string::npos);
    ASSERT_EQ(show_controls(shown), shown);
  }
}

}  // namespace
}  // namespace yeto
