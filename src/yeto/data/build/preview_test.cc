// SPDX-License-Identifier: Apache-2.0
// Goal: a preview marks exactly the trained tokens, with colours, without them, and on a page.
#include "yeto/data/build/preview.h"

#include <gtest/gtest.h>

namespace yeto::data {
namespace {

PreviewRow row() {
  PreviewRow out;
  out.place = "a.jsonl:3";
  out.pieces = {{"<user>2+2?\n", 4, false, false, SpanRole::kText},
                {"<end>", 1, false, true, SpanRole::kText},
                {"hm\n\nok", 3, true, false, SpanRole::kReasoning},
                {"4", 1, true, false, SpanRole::kAnswer},
                {"<end>", 1, true, true, SpanRole::kAnswer},
                {"\n", 1, false, false, SpanRole::kText}};
  out.spans = {{SpanRole::kReasoning, 1, 3, 1}, {SpanRole::kAnswer, 1, 2, 0.5}};
  out.tokens = 11;
  out.targets = 5;
  out.notes = {{"order", "two user turns in a row"}};
  return out;
}

TEST(Preview, TargetsStandInBracketsWithoutColours) {
  const std::string text = preview_text(row(), "prefix", false);
  EXPECT_NE(text.find("<user>2+2?\n<end>⟦hm\n\nok4<end>⟧\n"), std::string::npos) << text;
  EXPECT_NE(text.find("11 tokens, 5 trained (45.5 %), loss mask method: prefix"), std::string::npos)
      << text;
  EXPECT_NE(text.find("reasoning of message 2: 3, answer of message 2: 2 × 0.5"),
            std::string::npos);
  EXPECT_NE(text.find("rule order: two user turns in a row"), std::string::npos);
  EXPECT_EQ(text.find('\x1b'), std::string::npos);
}

// The background would run to the terminal's edge, and a pager would lose the colour.
TEST(Preview, ColoursEndBeforeEachLineDoes) {
  const std::string text = preview_text(row(), "prefix", true);
  bool coloured = false;
  for (std::size_t i = 0; i < text.size(); ++i) {
    if (text[i] == '\x1b') {
      coloured = text.compare(i, 4, "\x1b[0m") != 0;
    }
    EXPECT_FALSE(text[i] == '\n' && coloured) << i;
  }
  EXPECT_FALSE(coloured);
  EXPECT_EQ(text.find("⟦"), std::string::npos);
}

TEST(Preview, ADroppedRowShowsItsVerdict) {
  PreviewRow dropped;
  dropped.place = "a.jsonl:9";
  dropped.dropped = RuleNote{"template", "no system turn"};
  EXPECT_EQ(preview_text(dropped, "tag", false),
            "── a.jsonl:9\n   dropped by rule template: no system turn\n");
}

TEST(Preview, APageEscapesWhatRowsSay) {
  const std::string page = preview_html({row()}, "<script>", "prefix");
  EXPECT_EQ(page.find("<script>"), std::string::npos);
  EXPECT_NE(page.find("&lt;user&gt;2+2?"), std::string::npos);
  EXPECT_NE(page.find("<mark class=\"answer\">4</mark>"), std::string::npos);
  EXPECT_NE(page.find("<mark class=\"answer\"><span class=\"stop\">&lt;end&gt;</span></mark>"),
            std::string::npos);
}

}  // namespace
}  // namespace yeto::data
