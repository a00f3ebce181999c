// SPDX-License-Identifier: Apache-2.0
#include <gtest/gtest.h>

#include "yeto/data/rows/json_tree.h"
#include "yeto/data/rows/rows_testing.h"

namespace yeto::data {
namespace {

// @x is a user message with the text x, and #x an assistant message.
ReadRows read_preferences(std::string_view row, Preference mode = Preference::kPairs) {
  std::string text;
  for (std::size_t i = 0; i < row.size(); ++i) {
    if (row[i] == '@' || row[i] == '#') {
      text += strf(R"({{"role":"{}","content":"{}"}})", row[i] == '@' ? "user" : "assistant",
                   row[i + 1]);
      ++i;
    } else {
      text += row[i];
    }
  }
  return read_lines(text, {.train_on = TrainOn::kLast, .preference = mode});
}

// The texts of a row, with those that are scored in brackets.
std::string scored_text(const NormalRow& row) {
  JsonTree tree;
  EXPECT_FALSE(tree.parse(row.json)) << row.json;
  const JsonValue root = tree.root();
  if (row.kind == RowKind::kCompletion) {
    return strf("{}({})", root.find("prompt").text(), root.find("completion").text());
  }
  std::string out = root.find("tools") ? "tools " : "";
  for (JsonValue one = root.find("messages").first(); one; one = one.next()) {
    const std::string text(one.find("content").text());
    out += one.find("train").is(JsonKind::kTrue) ? "[" + text + "]" : text;
  }
  return out;
}

TEST(PreferenceRows, PairsOfOtherToolsAreRead) {
  const std::pair<std::string_view, std::string_view> cases[] = {
      {R"({"prompt":[@q],"chosen":[#a],"rejected":[#b]})", "q[a] q[b]"},
      {R"({"context":[@q],"response1":"a","response2":"b","overall_preference":-2})", "q[a] q[b]"},
      {R"({"context":[@q],"response_1":"a","response_2":"b","preference_strength":1})",
       "q[b] q[a]"},
      {R"({"prompt":[@p,#x,@q],"chosen":"a","rejected":"b"})", "pxq[a] pxq[b]"},
      {R"({"prompt":[@q],"chosen":[#x,@r,#a],"rejected":[#x,@r,#b]})", "q[x]r[a] q[x]r[b]"},
      {R"({"chosen":[@p,#x,@q,#a],"rejected":[@p,#x,@q,#b]})", "pxq[a] pxq[b]"},
      {R"({"chosen":[#x,@q,#a],"rejected":[#x,@q,#b]})", "xq[a] xq[b]"},
      {R"({"prompt":"q","chosen":[@q,#a],"rejected":[@q,#b],"messages":[@q,#a]})", "q[a] q[b]"},
      {R"({"prompt":[@q],"chosen":[@q,#a],"rejected":[@q,#b]})", "q[a] q[b]"},
      {R"({"prompt":"q","chosen":[#a],"rejected":[#b]})", "q[a] q[b]"},
      {R"({"prompt":"q","chosen":"a","rejected":7})", "q(a) q(7)"},
      {R"({"chosen":"q\nis é","rejected":"q\nis è"})", R"(q\nis( é) q\nis( è))"},
      {R"({"instruction":"q","input":"i","chosen":"a","rejected":"b"})", R"(q\ni[a] q\ni[b])"},
      {R"({"system":"s","question":"q","history":[["p","x"]],"chosen":"a","rejected":"b"})",
       "spxq[a] spxq[b]"},
      {R"({"conversations":[{"from":"human","value":"q"}],"chosen":{"from":"gpt","value":"a"},)"
       R"("rejected":{"from":"gpt","value":"b"}})",
       "q[a] q[b]"},
      {R"({"input":{"messages":[@q],"tools":[{"name":"f"}],"parallel_tool_calls":true},)"
       R"("preferred_output":[#a],"non_preferred_output":[#b]})",
       "tools q[a] tools q[b]"},
      {R"({"messages":[@p,#x,@q,#a],"rejected_response":"b"})", "pxq[a] pxq[b]"},
      {R"({"messages":[@q,#a],"rejected_messages":[@q,#b]})", "q[a] q[b]"},
      {R"({"conversations":[@q,#a],"chosen":#a,"rejected":#b})", "q[a] q[b]"},
      {R"({"chosen":[@q,#a],"rejected":[@q,#b],"score_chosen":9,"score_rejected":1})", "q[a] q[b]"},
      {R"({"prompt":[{"role":"system","content":"s"},@q],"chosen":[@q,#a],"rejected":[@q,#b]})",
       "sq[a] sq[b]"},
      {R"({"conversations":"[{\"from\":\"human\",\"value\":\"q\"}]","chosen":#a,)"
       R"("rejected":"[{\"from\":\"gpt\",\"value\":\"b\"}]"})",
       "q[a] q[b]"},
      {R"({"input":"{\"messages\":[{\"role\":\"user\",\"content\":\"q\"}]}",)"
       R"("preferred_output":[#a],"non_preferred_output":[#b]})",
       "q[a] q[b]"},
      {R"({"query":"q","response":"a","rejected_response":"b"})", "q[a] q[b]"},
  };
  for (const auto& [row, expected] : cases) {
    for (const Preference mode : {Preference::kPairs, Preference::kLabels}) {
      const ReadRows read = read_preferences(row, mode);
      ASSERT_EQ(read.rows.size(), 1U) << row << read.what() << read.report.text();
      EXPECT_EQ(scored_text(read.rows[0]) + " " + scored_text(read.rows[0].partner.at(0)),
                expected);
      EXPECT_EQ(read.report.text(), "") << row;
    }
  }
}

TEST(PreferenceRows, BrokenPairsAreReportedWithTheirPlace) {
  const std::pair<std::string_view, std::string_view> cases[] = {
      {R"({"prompt":"q","chosen":"a"})", "`rejected` is missing"},
      {R"({"prompt":"q","chosen":null,"rejected":"b"})", "`chosen` is missing"},
      {R"({"prompt":"q","chosen":"a","rejected":" "})", "`rejected` is empty"},
      {R"({"prompt":"q","chosen":"a","rejected":{"x":1}})", "`rejected` must be"},
      {R"({"prompt":"q","chosen":"a","rejected":"a"})", "the chosen and the rejected"},
      {R"({"chosen":[@q,#a],"rejected":[@q,#a]})", "the chosen and the rejected"},
      {R"({"prompt":"q","response1":"a","response2":"b","overall_preference":0})", "the chosen"},
      {R"({"prompt":"q","chosen":"{'role': 'assistant', 'content': 'a'}","rejected":"b"})",
       "`chosen` must be a list of messages, it is a Python literal"},
      {R"({"conversations":"[{'from': 'human', 'value': 'q'}]","chosen":"a","rejected":"b"})",
       "`conversations` must be a list of messages, it is a Python literal"},
      {R"({"chosen":"a","rejected":"b"})", "the pair has no prompt"},
      {R"({"system":"s","chosen":[#a],"rejected":[#b]})", "the pair has no prompt"},
      {R"({"chosen":[@p,#a],"rejected":[@q,#b]})", "the pair has no prompt"},
      {R"({"chosen":[@p,#x,@q,#a],"rejected":[@p,#x,@r,#b]})", "with `rejected`: no assistant"},
      {R"({"chosen":[@q],"rejected":[@q,#b]})", "with `chosen`: no assistant"},
  };
  for (const auto& [row, expected] : cases) {
    const ReadRows read = read_preferences(row);
    EXPECT_TRUE(read.rows.empty()) << row;
    EXPECT_NE(read.report.text().find(strf("rows.jsonl:1: {}", expected)), std::string::npos)
        << row << read.report.text();
  }
}

TEST(PreferenceRows, WholeConversationsNeedNoOtherColumn) {
  const ReadRows read =
      read_preferences(R"({"conversation":[{"input":"q"}],"chosen":[@q,#a],"rejected":[@q,#b]})");
  EXPECT_EQ(scored_text(read.rows.at(0)), "q[a]");
}

TEST(PreferenceRows, TranscriptsBecomeMessagesForTheChatTemplate) {
  const std::string_view start = R"(\n\nHuman: p\n\nAssistant: x\n\nHuman: q\n\nAssistant: a)";
  const ReadRows read =
      read_lines(strf(R"({{"chosen":"{}","rejected":"{}\nb"}})", start, start),
                 {.format = RowFormat::kAlpaca, .preference = Preference::kPairs});
  EXPECT_EQ(scored_text(read.rows.at(0)), "pxq[a]");
  EXPECT_EQ(scored_text(read.rows.at(0).partner.at(0)), R"(pxq[a\nb])");
}

TEST(PreferenceRows, ALabelledAnswerHasTheFormsOfAPair) {
  for (const char* row : {R"({"prompt":[@q],"completion":#a,"label":1})",
                          R"({"prompt":"q","completion":[#a],"label":1})",
                          R"({"question":"q","response":[#a],"label":1})"}) {
    EXPECT_EQ(scored_text(read_preferences(row, Preference::kLabels).rows.at(0)), "q[a]") << row;
  }
  const auto json = [](std::string_view fields) {
    return read_preferences(strf(R"({{{},"label":1}})", fields), Preference::kLabels)
        .rows.at(0)
        .json;
  };
  EXPECT_EQ(json(R"("prompt":"q","completion":[@q,#a])"), json(R"("messages":[@q,#a])"));
  EXPECT_EQ(json(R"("prompt":[@q],"completion":[@q,#a])"), json(R"("messages":[@q,#a])"));
}

TEST(PreferenceRows, LabelsAreTrueOrFalse) {
  const ReadRows read = read_preferences(R"({"messages":[@q,#a],"label":true}
{"messages":[@q,#a],"kto_tag":0}
{"messages":[@q,#a],"label":-1}
{"messages":[@q,#a]})",
                                         Preference::kLabels);
  ASSERT_EQ(read.rows.size(), 2U);
  EXPECT_EQ(read.rows[0].label, Label::kChosen);
  EXPECT_EQ(read.rows[1].label, Label::kRejected);
  EXPECT_NE(read.rows[0].digest, read.rows[1].digest);
  EXPECT_NE(read.report.text().find(":3: `label` must be true or false"), std::string::npos);
  EXPECT_NE(read.report.text().find(":4: `label` is missing"), std::string::npos);
}

TEST(PreferenceRows, RefusalsNameTheModeThatFits) {
  const auto names = [](const ReadRows& read, std::string_view text) {
    return read.error && read.error->text().find(text) != std::string::npos;
  };
  const std::string_view labelled = R"({"messages":[@q,#a],"label":true})";
  EXPECT_TRUE(names(read_preferences(labelled), "--training-mode kto"));
  EXPECT_TRUE(names(read_preferences(labelled, Preference::kNone), "--training-mode kto"));
  EXPECT_TRUE(names(read_preferences(R"({"chosen":"a","rejected":"b"})", Preference::kNone),
                    "--training-mode dpo"));
  EXPECT_TRUE(names(read_preferences(R"({"text":"t"})", Preference::kLabels), "label=COLUMN"));
}

TEST(PreferenceRows, AnyRowIsAWholePairOrIsReported) {
  constexpr std::string_view kValues[] = {
      "null", "1",  "[]",   "{}",   R"("")", R"("q\n")", R"("q\té")",  R"("q\tè")",
      "#a",   "@q", "[#a]", "[#b]", "[@q]",  "[@q,#a]",  "[@q,#b,@r]", R"({"messages":[@q]})"};
  constexpr std::size_t kCount = 2000;
  Rng rng(1);
  std::string rows;
  for (std::size_t i = 0; i < kCount; ++i) {
    const auto value = [&] { return kValues[rng.below(std::size(kValues))]; };
    const std::array prompts{"prompt", "prompt", "prompt", "system", "input", "messages"};
    rows += strf(R"({{"{}":{},"chosen":{},"rejected_response":{}}})"
                 "\n",
                 prompts[i % prompts.size()], value(), value(), value());
  }
  const ReadRows read = read_preferences(rows);
  EXPECT_EQ(read.rows.size() + read.report.dropped(), kCount) << read.what();
  EXPECT_GT(read.rows.size(), 50U);
  for (const NormalRow& row : read.rows) {
    EXPECT_NE(row.json, row.partner.at(0).json);
    EXPECT_NE(scored_text(row).find_first_of("[("), std::string::npos);
    EXPECT_NE(scored_text(row.partner.at(0)).find_first_of("[("), std::string::npos);
  }
}

}  // namespace
}  // namespace yeto::data
