// SPDX-License-Identifier: Apache-2.0
#include "yeto/translate/document.h"

#include <gtest/gtest.h>

#include "yeto/base/format.h"

namespace yeto::translate {
namespace {

TEST(Document, OwnAndLaterKeysWinOverMergedAndEarlierOnes) {
  const Node root =
      parse_document("a: &a {x: 1, y: 2}\nb: {y: 3, <<: *a}\nc: 4\nc: 5", "f").value();
  EXPECT_EQ(root.find("b").find("x").text, "1");
  EXPECT_EQ(root.find("b").find("y").text, "3");
  EXPECT_EQ(root.find("c").text, "5");
  EXPECT_EQ(root.find("c").place.line, 4);
}

TEST(Document, AliasesCannotMakeItHugeOrEndless) {
  std::string text = "a0: &a0 [x]\n";
  for (int i = 1; i < 20; ++i) {
    text += strf("a{0}: &a{0} [*a{1}, *a{1}, *a{1}, *a{1}]\n", i, i - 1);
  }
  EXPECT_FALSE(parse_document(text, "f"));
  EXPECT_FALSE(parse_document("a: &a [*a]", "f"));
}

}  // namespace
}  // namespace yeto::translate
