// SPDX-License-Identifier: Apache-2.0
// Goal: every format comes to the same normal rows, equal meaning to equal digests, and what cannot
// be trained is dropped under its rule. Method: small files read from end to end.
#include <gtest/gtest.h>

#include <map>

#include "yeto/data/rows/rows_testing.h"

namespace yeto::data {
namespace {

constexpr std::string_view kTwoTurns =
    R"({"kind":"chat","messages":[{"content":"2+2?","role":"user"},{"content":"4","role":"assistant"}]})";

// The one row of a file, as text; else what was said about it.
std::string one(std::string_view row, RowsRecipe recipe = {}) {
  recipe.format = recipe.format == RowFormat::kAuto ? RowFormat::kOpenai : recipe.format;
  const ReadRows read = read_lines(row, recipe);
  if (read.error) {
    return "error: " + read.what();
  }
  return read.rows.size() == 1 ? read.rows.front().json : read.report.text();
}

std::string assistant(std::string_view fields, const RowsRecipe& recipe = {}) {
  return one(
      strf(R"({{"messages":[{{"role":"user","content":"u"}},{{"role":"assistant",{}}}]}})", fields),
      recipe);
}

TEST(RowsFormats, EachFormatComesToTheSameRow) {
  const char* const rows[] = {
      R"({"messages":[{"role":" User\n","content":"2+2?"},{"role":"ASSISTANT","content":"4"}],"id":7})",
      R"({"messages":[{"role":"user","content":[{"type":"text","text":"2+"},{"type":"text","text":"2?"}]},{"role":"assistant","content":"4"}]})",
      R"({"conversations":[{"from":"human","value":"2+2?"},{"from":"gpt","value":"4"}]})",
      R"({"conversations":[{"from":"user","value":"2+2?"},{"from":"model","value":"4"}]})",
      R"({"conversations":[{"role":"user","content":"2+2?"},{"role":"assistant","content":"4"}]})",
      R"({"instruction":"2+2?","input":"","output":"4"})",
      R"({"input":"2+2?","output":"4"})",
  };
  for (const char* const row : rows) {
    const ReadRows read = read_lines(row);
    ASSERT_EQ(read.rows.size(), 1U) << row << read.report.text() << read.what();
    EXPECT_EQ(read.rows.front().json, kTwoTurns) << row;
    EXPECT_EQ(read.rows.front().digest, sha256(as_bytes_view(kTwoTurns)));
    EXPECT_TRUE(read.report.text().empty());
  }
}

TEST(RowsFormats, AlpacaTakesSystemHistoryAndInput) {
  EXPECT_EQ(
      one(R"({"system":"s","history":[["a","b"]],"instruction":"Sum up.","input":"Text","output":"T"})",
          {.format = RowFormat::kAlpaca}),
      R"({"kind":"chat","messages":[{"content":"s","role":"system"},{"content":"a","role":"user"},{"content":"b","role":"assistant"},{"content":"Sum up.\nText","role":"user"},{"content":"T","role":"assistant"}]})");
}

TEST(RowsFormats, OfPromptAndCompletionOnlyTheCompletionIsTrained) {
  EXPECT_EQ(read_lines(R"({"prompt":"2+2=","completion":"4"})").texts().at(0),
            R"({"completion":"4","kind":"completion","prompt":"2+2="})");
  EXPECT_EQ(
      read_lines(
          R"({"prompt":[{"role":"user","content":"a"},{"role":"assistant","content":"b"},{"role":"user","content":"c"}],"completion":[{"role":"assistant","content":"d"}]})")
          .texts()
          .at(0),
      R"({"kind":"chat","messages":[{"content":"a","role":"user","train":false},{"content":"b","role":"assistant","train":false},{"content":"c","role":"user","train":false},{"content":"d","role":"assistant","train":true}]})");
  EXPECT_EQ(read_lines(R"({"prompt":"a","completion":[]})").dropped(Rule::kSchema), 1U);
}

TEST(RowsFormats, TextIsTakenAsItStands) {
  EXPECT_EQ(read_lines(R"({"text":" a\tb\u00e9 "})").texts().at(0),
            "{\"kind\":\"text\",\"text\":\" a\\tbé \"}");
  EXPECT_EQ(read_lines(R"({"text":" "})").dropped(Rule::kEmptyAnswer), 1U);
}

TEST(RowsFormats, TokenIdsNeedNoTokenizer) {
  RowsRecipe recipe;
  recipe.vocabulary = 100;
  recipe.tokenizer_sha256 = "ab";
  const ReadRows read =
      read_lines(R"({"input_ids":[5,6,7],"labels":[-100,6,7],"tokenizer_sha256":"ab"}
{"input_ids":[5,6],"loss_weights":[1,1.0]}
{"input_ids":[5,6],"loss_weights":[0,0.5]}
{"input_ids":[100]}
{"input_ids":[5,6],"labels":[6,7]}
{"input_ids":[5,6],"labels":[5]}
{"input_ids":[5,6],"loss_weights":[1,1.5]}
{"input_ids":[5,-1]}
{"input_ids":[5],"tokenizer_sha256":"cd"}
)",
                 recipe);
  EXPECT_EQ(read.texts(),
            (std::vector<std::string>{R"({"ids":[5,6,7],"kind":"tokens","weights":[0,1,1]})",
                                      R"({"ids":[5,6],"kind":"tokens"})",
                                      R"({"ids":[5,6],"kind":"tokens","weights":[0,0.5]})"}));
  EXPECT_EQ(read.dropped(Rule::kSchema), 6U) << read.report.text();
  EXPECT_EQ(read.rows[0].ids, (std::vector<std::uint32_t>{5, 6, 7}));
  EXPECT_EQ(read.rows[0].weights, (std::vector<float>{0, 1, 1}));
  EXPECT_TRUE(read.rows[1].weights.empty());
}

TEST(RowsFormats, ReasoningHasThreeNames) {
  const std::string wanted =
      R"({"kind":"chat","messages":[{"content":"u","role":"user"},{"content":"a","reasoning_content":"r","role":"assistant"}]})";
  EXPECT_EQ(assistant(R"("content":"a","reasoning_content":"r")"), wanted);
  EXPECT_EQ(assistant(R"("content":"a","reasoning":"r","reasoning_content":"")"), wanted);
  EXPECT_EQ(assistant(R"("content":"a","thinking":"r","reasoning":null)"), wanted);
}

TEST(RowsFormats, AMessageSaysWhetherItIsTrained) {
  const auto with = [](std::string_view train) {
    return strf(
        R"({{"kind":"chat","messages":[{{"content":"u","role":"user"}},{{"content":"a","role":"assistant","train":{}}}]}})",
        train);
  };
  EXPECT_EQ(assistant(R"("content":"a","train":true)"), with("true"));
  EXPECT_EQ(assistant(R"("content":"a","weight":1)"), with("true"));
  EXPECT_EQ(assistant(R"("content":"a","weight":0)", {.train_on = TrainOn::kAll}), with("false"));
  EXPECT_NE(assistant(R"("content":"a","weight":0)").find("1 row dropped by rule no-target"),
            std::string::npos);
  EXPECT_NE(assistant(R"("content":"a","weight":0.5)").find("`weight` must be 0 or 1"),
            std::string::npos);
}

// ---- tools
// ---------------------------------------------------------------------------------------

TEST(RowsFormats, ArgumentsOfEqualMeaningGiveOneRow) {
  const std::string wanted =
      R"({"kind":"chat","messages":[{"content":"u","role":"user"},{"content":"","role":"assistant","tool_calls":[{"arguments":{"t":5,"n":1.0},"id":"c1","name":"f"}]}]})";
  const std::string_view arguments[] = {R"({"t":5,"n":1.0})", R"("{\"t\": 5, \"n\": 1.0}")",
                                        R"("\"{\\\"t\\\":5,\\\"n\\\":1.0}\"")"};
  for (const std::string_view text : arguments) {
    EXPECT_EQ(
        assistant(strf(
            R"("content":null,"tool_calls":[{{"id":"c1","type":"function","function":{{"name":"f","arguments":{}}}}}])",
            text)),
        wanted);
  }
  // The order of names is the writer's for templates, and none for digests.
  const auto digest = [](std::string_view text) {
    const ReadRows read = read_lines(strf(
        R"({{"messages":[{{"role":"user","content":"u"}},{{"role":"assistant","tool_calls":[{{"name":"f","arguments":{}}}]}}]}})",
        text));
    return hex(read.rows.at(0).digest);
  };
  EXPECT_EQ(digest(R"({"t":5,"n":1})"), digest(R"({"n":1,"t":5})"));
  EXPECT_NE(digest(R"({"t":5,"n":1})"), digest(R"({"t":"5","n":1})"));
  EXPECT_NE(digest(R"({"t":5,"n":1})"), digest(R"({"t":5,"n":1.0})"));
}

TEST(RowsFormats, NoToolCallsHasThreeForms) {
  const std::string wanted = assistant(R"("content":"a")");
  EXPECT_EQ(assistant(R"("content":"a","tool_calls":null)"), wanted);
  EXPECT_EQ(assistant(R"("content":"a","tool_calls":[])"), wanted);
}

TEST(RowsFormats, ACallWithoutArgumentsGetsAnEmptyObject) {
  for (const char* arguments :
       {"", R"(,"arguments":"")", R"(,"arguments":null)", R"(,"arguments":{})"}) {
    EXPECT_NE(assistant(strf(R"("tool_calls":[{{"function":{{"name":"f"{}}}}}])", arguments))
                  .find(R"("tool_calls":[{"arguments":{},"name":"f"}])"),
              std::string::npos)
        << arguments;
  }
  EXPECT_NE(assistant(R"("function_call":{"name":"f","arguments":"{}"})").find(R"("name":"f")"),
            std::string::npos);
}

TEST(RowsFormats, OddCallsAreDropped) {
  for (const char* call : {R"({"function":{"arguments":{}}})", R"({"name":"f","arguments":[1]})",
                           R"({"name":"f","arguments":"not json"})", R"({"name":""})", "3"}) {
    EXPECT_NE(assistant(strf(R"("tool_calls":[{}])", call)).find("dropped by rule tool-shape"),
              std::string::npos)
        << call;
  }
}

TEST(RowsFormats, ToolsHaveOneForm) {
  const std::string chat =
      R"({"messages":[{"role":"user","content":"u"},{"role":"assistant","content":"a"}],"tools":)";
  const std::string wanted =
      R"("tools":[{"type":"function","function":{"name":"f","description":"d","parameters":{"type":"object","properties":{}}}}]})";
  for (const char* tools :
       {R"([{"type":"function","function":{"name":"f","description":"d"}}])",
        R"([{"type":"function","name":"f","description":"d","parameters":null}])",
        R"([{"name":"f","description":"d","parameters":{"type":"object","properties":{}}}])",
        R"("[{\"name\":\"f\",\"description\":\"d\"}]")"}) {
    const std::string row = one(chat + tools + "}");
    EXPECT_EQ(row.substr(std::min(row.find(R"("tools")"), row.size())), wanted) << tools << row;
  }
  EXPECT_EQ(one(chat + "[]}"), one(chat + "null}"));
  EXPECT_NE(one(chat + "{}}").find("dropped by rule tool-shape"), std::string::npos);
  EXPECT_NE(one(chat + "[{}]}").find("dropped by rule tool-shape"), std::string::npos);
}

TEST(RowsFormats, SharegptCallsAndResults) {
  EXPECT_EQ(
      one(R"({"system":"s","conversations":[{"from":"human","value":"u"},{"from":"function_call","value":"{\"name\":\"f\",\"arguments\":{\"x\":1}}"},{"from":"observation","value":"r"},{"from":"gpt","value":"a"}]})",
          {.format = RowFormat::kSharegpt}),
      R"({"kind":"chat","messages":[{"content":"s","role":"system"},{"content":"u","role":"user"},{"content":"","role":"assistant","tool_calls":[{"arguments":{"x":1},"name":"f"}]},{"content":"r","role":"tool"},{"content":"a","role":"assistant"}]})");
}

// ---- what is dropped or noted
// ---------------------------------------------------------------------

TEST(RowsFormats, EmptyAnswersAreDroppedUnlessKept) {
  const std::string rows =
      R"({"messages":[{"role":"user","content":"u"},{"role":"assistant","content":""},{"role":"user","content":"u"},{"role":"assistant","content":"a"}]}
{"messages":[{"role":"user","content":"u"},{"role":"assistant","content":" \n\t"}]}
{"messages":[{"role":"user","content":"u"},{"role":"assistant","content":"","reasoning":"r"}]}
{"messages":[{"role":"user","content":"u"},{"role":"assistant","content":"","train":false},{"role":"user","content":"u"},{"role":"assistant","content":"a"}]}
)";
  const ReadRows read = read_lines(rows);
  EXPECT_EQ(read.dropped(Rule::kEmptyAnswer), 2U) << read.report.text();
  EXPECT_EQ(read.rows.size(), 2U);
  EXPECT_EQ(read_lines(rows, {.keep_empty = true}).rows.size(), 4U);
  EXPECT_EQ(read_lines(rows, {.train_on = TrainOn::kLast}).dropped(Rule::kEmptyAnswer), 1U);
}

TEST(RowsFormats, MediaAndPreferencesAreRefusedInWords) {
  EXPECT_NE(
      one(R"({"messages":[{"role":"user","content":[{"type":"image_url","image_url":{}}]}]})")
          .find("message 1 has a content part of type \"image_url\", but only text is supported"),
      std::string::npos);
  EXPECT_NE(one(R"({"messages":[{"role":"user","content":"<image>"}],"images":["a.png"]})")
                .find("rule media"),
            std::string::npos);
  const ReadRows pairs = read_lines(R"({"prompt":"a","chosen":"b","rejected":"c"})");
  EXPECT_NE(pairs.error->text().find("preference pair"), std::string::npos) << pairs.what();
}

TEST(RowsFormats, OddTurnsAreNotedWithTheirPlace) {
  const auto read = [](std::string_view messages) {
    return read_lines(strf(R"({{"messages":[{}]}})", messages), {.format = RowFormat::kOpenai});
  };
  const std::string user = R"({"role":"user","content":"u"})";
  const std::string answer = R"({"role":"assistant","content":"a"})";
  const std::string result = R"({"role":"tool","content":"r","tool_call_id":"x"})";
  EXPECT_EQ(read(user + "," + answer).rows.at(0).odd_order, "");
  EXPECT_EQ(read(user + "," + user + "," + answer).rows.at(0).odd_order,
            "message 2 is a second consecutive user message");
  EXPECT_EQ(read(answer).rows.at(0).odd_order, "the conversation starts with an assistant message");
  EXPECT_EQ(read(user + "," + result + "," + answer).rows.at(0).odd_order,
            "message 2 is a tool result without a matching call");

  const ReadRows tail = read(user + "," + answer + "," + user);
  EXPECT_EQ(tail.rows.at(0).json, read(user + "," + answer).rows.at(0).json);
  EXPECT_EQ(tail.noted(Rule::kTail), 1U);
  EXPECT_EQ(tail.rows.at(0).tail, tail.report.of(Rule::kTail).first.at(0).text);
  EXPECT_EQ(tail.report.of(Rule::kTail).first.at(0).text,
            "1 message after the last assistant turn is cut off");

  const ReadRows critic = read(R"({"role":"critic","content":"c"})");
  EXPECT_EQ(critic.dropped(Rule::kRole), 1U);
  EXPECT_TRUE(critic.report.of(Rule::kRole).first.at(0).place.text.ends_with("rows.jsonl:1"));
  EXPECT_EQ(read(user).dropped(Rule::kNoTarget), 1U);
}

TEST(RowsFormats, APromptDigestLeavesOutTheLastAnswer) {
  const auto digest = [](std::string_view row) {
    return hex(read_lines(row, {.dedup = DedupBy::kPrompt}).rows.at(0).prompt_digest);
  };
  EXPECT_EQ(digest(R"({"instruction":"q","output":"a"})"),
            digest(R"({"instruction":"q","output":"b"})"));
  EXPECT_NE(digest(R"({"instruction":"q","output":"a"})"),
            digest(R"({"instruction":"r","output":"a"})"));
  EXPECT_EQ(digest(R"({"prompt":"q","completion":"a"})"),
            digest(R"({"prompt":"q","completion":"b"})"));
  EXPECT_EQ(digest(R"({"input_ids":[1,2,3],"labels":[-100,-100,3]})"),
            digest(R"({"input_ids":[1,2,4,5],"labels":[-100,-100,4,5]})"));
  EXPECT_NE(digest(R"({"text":"a"})"), digest(R"({"text":"b"})"));
  EXPECT_NE(digest(R"({"input_ids":[1,2]})"), digest(R"({"input_ids":[1,3]})"));
}

// ---- detection
// -----------------------------------------------------------------------------------

TEST(RowsFormats, ExactlyOneFormatMustFit) {
  EXPECT_EQ(read_lines(R"({"messages":[],"prompt":"p","completion":null})").formats.at(0),
            RowFormat::kOpenai);
  const ReadRows both = read_lines(R"({"text":"t","prompt":"p","completion":"c"})");
  EXPECT_EQ(both.what(),
            "the format is ambiguous: prompt-completion and text match the first 1 rows");
  EXPECT_NE(both.error->where.find("keys completion, prompt, text"), std::string::npos);
  const ReadRows none = read_lines("{\"text\":\"t\"}\n{\"question\":\"q\"}\n{\"a\":1}\n");
  EXPECT_EQ(none.what(), "the first 3 rows match no supported format");
  EXPECT_NE(none.error->hint.find("--data-format"), std::string::npos);
  EXPECT_EQ(
      read_lines(R"({"text":"t","prompt":"p","completion":"c"})", {.format = RowFormat::kText})
          .rows.size(),
      1U);
}

// docs/data/formats.md has a heading for each format, with rows below it.
TEST(RowsFormats, EveryExampleOfTheGuideIsReadAsItsHeadingSays) {
  std::ifstream page(YETO_DATA_PAGE);
  ASSERT_TRUE(page) << YETO_DATA_PAGE;
  std::string line;
  std::string heading;
  std::string rows;
  bool within = false;
  std::map<std::string, int> examples;
  while (std::getline(page, line)) {
    if (line.starts_with("### `")) {
      heading = line.substr(5, line.size() - 6);
    } else if (within && line == "```") {
      const ReadRows read = read_lines(rows);
      EXPECT_TRUE(read.report.text().empty() && !read.error)
          << rows << read.report.text() << read.what();
      ASSERT_EQ(read.formats.size(), 1U) << rows;
      EXPECT_EQ(format_name(read.formats.front()), heading);
      ++examples[heading];
      within = false;
    } else if (within) {
      rows += line + "\n";
    } else if (line == "```jsonl") {
      within = true;
      rows.clear();
    }
  }
  EXPECT_EQ(examples.size(), 6U);
}

}  // namespace
}  // namespace yeto::data
