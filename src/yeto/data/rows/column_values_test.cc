// SPDX-License-Identifier: Apache-2.0
// Columns are judged by the values of many rows, and each hint has been tried on them.
#include <gtest/gtest.h>

#include "yeto/base/words.h"
#include "yeto/data/rows/rows_testing.h"

namespace yeto::data {
namespace {

// In the pattern, @ stands for the row's number, % for its remainder by three, and $ for a topic.
std::string numbered_rows(std::string_view pattern, int count = 30) {
  constexpr const char* kTopics[] = {"cards", "rates", "refunds"};
  std::string out;
  for (int i = 0; i < count; ++i) {
    for (const char c : pattern) {
      out += c == '@'   ? std::to_string(i)
             : c == '%' ? std::to_string(i % 3)
             : c == '$' ? kTopics[i % 3]
                        : std::string(1, c);
    }
    out += '\n';
  }
  return out;
}

RowsRecipe mapping_recipe(const std::string& word) {
  return {.columns = parse_columns(std::vector{word}).value()};
}

void expect_rows_like(std::string_view pattern, std::string_view standard,
                      const RowsRecipe& recipe = {}) {
  const ReadRows read = read_lines(numbered_rows(pattern), recipe);
  EXPECT_EQ(read.texts(), read_lines(numbered_rows(standard)).texts())
      << pattern << "\n"
      << read.what() << read.report.text();
  EXPECT_EQ(read.rows.size(), 30U) << pattern;
}

// The flags that the refusal of these rows offers. Of a source, only its options.
std::vector<std::string> offered_for(std::string_view pattern, const RowsRecipe& recipe = {}) {
  const ReadRows read = read_lines(numbered_rows(pattern), recipe);
  EXPECT_TRUE(read.error) << pattern;
  std::vector<std::string> out;
  for (const std::string& line : split(read.error ? read.error->hint : "", '\n')) {
    if (const std::size_t flag = line.find("pass --"); flag != std::string::npos) {
      out.push_back(line.substr(line.find('#') == std::string::npos ? flag + 5 : line.find('#')));
    }
  }
  return out;
}

using Offered = std::vector<std::string>;
constexpr std::string_view kClassified = R"({"question":"about order @","answer":"$"})";

TEST(ColumnValues, AClassIsTrainedAsTheAnswerToItsText) {
  for (const char* pattern : {
           R"({"text":"about order @","category":"$"})",
           R"({"id":@,"Text":"about order @","topic":" $ ","split":"train"})",
           R"({"text":"about order @","label":%,"label_text":"$"})",
           R"({"text":"about order @","label":%,"category":"$"})",
           R"({"text":"about order @","intent":"$","language":"l%"})",
           R"({"idx":@,"sentence":"about order @","label":"$"})",
           R"({"Class":"$","Review":"about order @","explanation":"it is the plain one of @"})",
       }) {
    expect_rows_like(pattern, kClassified);
  }
  expect_rows_like(R"({"text":"about order @","label":%})",
                   R"({"question":"about order @","answer":%})");
  for (const char* pattern :
       {R"({"premise":"it was paid on day @","hypothesis":"it is paid","label":"$"})",
        R"({"claim":"it was paid on day @","evidence":"it is paid","label":"$"})",
        R"({"content":"it is paid","title":"it was paid on day @","label":"$"})"}) {
    expect_rows_like(pattern, R"({"question":"it was paid on day @\nit is paid","answer":"$"})");
  }
}

TEST(ColumnValues, AClassBesideAStructureMayOnlyDescribeIt) {
  const Offered offered =
      offered_for(R"({"request":"about order @","intent":"$","call":{"name":"$","order":@}})");
  ASSERT_GE(offered.size(), 2U);
  EXPECT_EQ(offered[0], "--data-columns output=intent");
  EXPECT_EQ(offered[1], "--data-columns output=call");
  expect_rows_like(R"({"text":"about order @","intent":"$","metadata":{"page":@}})", kClassified);
}

TEST(ColumnValues, CallsBesideATextOfAnyNameAreOfferedFirst) {
  EXPECT_EQ(offered_for(R"({"message":"about order @","tool":"$","args":{"order":@}})").at(0),
            "--data-columns instruction=message");
  expect_rows_like(R"({"question":"order @","tool":"$","args":""})",
                   R"({"question":"order @","tool_calls":[{"name":"$"}]})");
}

TEST(ColumnValues, ATextThatRepeatsTheCompletionIsNotTrained) {
  expect_rows_like(R"({"prompt":"order @","completion":"$","text":"<user>order @<bot>$<end>"})",
                   R"({"prompt":"order @","completion":"$"})");
}

TEST(ColumnValues, UsualClassesNeedNoKnownName) {
  const std::string ham = numbered_rows(R"({"v1":"ham","v2":"see you at @"})", 3000);
  const ReadRows sorted = read_lines(ham + numbered_rows(R"({"v1":"spam","v2":"win @ now"})"));
  ASSERT_EQ(sorted.rows.size(), 3030U) << sorted.what();
  EXPECT_EQ(sorted.rows.back().json,
            read_lines(R"({"input":"win 29 now","output":"spam"})").texts()[0]);
}

TEST(ColumnValues, RemarksLeaveTheTextPlain) {
  constexpr std::string_view kPlain = R"({"text":"about order @"})";
  expect_rows_like(R"({"text":"about order @","id":@,"split":"s%","language":"en","score":0.@})",
                   kPlain);
  constexpr std::string_view kTable = R"({"text":"about order @","category":"$"})";
  for (const RowsRecipe& recipe :
       {RowsRecipe{.format = RowFormat::kText}, RowsRecipe{.has_settled_fields = true},
        RowsRecipe{.judges_values = false}, mapping_recipe("ignore=category"),
        mapping_recipe("text=text")}) {
    expect_rows_like(kTable, kPlain, recipe);
  }
  std::string document;
  for (int i = 0; i < 300; ++i) {
    document += "word ";
  }
  expect_rows_like(strf(R"({{"text":"{}@","url":"u@","category":"$","int_score":%}})", document),
                   strf(R"({{"text":"{}@"}})", document));
}

TEST(ColumnValues, AClassThatMayBeARemarkIsRefusedWithBothReadings) {
  for (const std::string name : {"source", "language", "book", "Kategorie"}) {
    const std::string pattern = strf(R"({{"text":"about order @","{}":"$"}})", name);
    EXPECT_EQ(offered_for(pattern),
              (Offered{"--data-columns output=" + name, "--data-columns ignore=" + name}));
    expect_rows_like(pattern, kClassified, mapping_recipe("output=" + name));
  }
  constexpr std::string_view kTwo = R"({"body":"about order @","fine_label":"$","label":"l%"})";
  EXPECT_EQ(offered_for(kTwo),
            (Offered{"--data-columns output=fine_label", "--data-columns output=label"}));
  expect_rows_like(kTwo, kClassified, mapping_recipe("output=fine_label"));
}

TEST(ColumnValues, ASecondTextIsLeftOutOrOfferedAsTheAnswer) {
  const Offered offered =
      offered_for(R"({"question":"order @?","sql":"SELECT all FROM t WHERE id = @","group":"$"})");
  ASSERT_GE(offered.size(), 2U);
  EXPECT_EQ(offered[0], "--data-columns output=group,ignore=sql");
  EXPECT_EQ(offered[1], "--data-columns output=sql");
}

TEST(ColumnValues, ALongLabelIsTheAnswer) {
  expect_rows_like(R"({"text":"about order @","label":"a b c d e f g h i j @"})",
                   R"({"question":"about order @","answer":"a b c d e f g h i j @"})");
}

TEST(ColumnValues, ClassesThatFewRowsHaveAreNotLost) {
  const ReadRows read = read_lines(numbered_rows(R"({"text":"order @","category":"$"})") +
                                   numbered_rows(R"({"text":"card @","category":""})", 40));
  EXPECT_EQ(read.what(), "`category` may be the class of `text`, or only a remark");
}

TEST(ColumnValues, AShortValidationSetIsReadLikeTheTrainingRows) {
  const TestFolder folder;
  RowsRecipe recipe =
      recipe_of({folder.write("a.jsonl", numbered_rows(R"({"text":"order @","category":"$"})")),
                 folder.write("b.jsonl", R"({"text":"my card","category":"cards"})")});
  recipe.sources[1].held_out = true;
  EXPECT_EQ(read_all(recipe).formats, std::vector(2, RowFormat::kAlpaca));
}

TEST(ColumnValues, AnInputIsNotTakenForMetadata) {
  for (const auto& [name, value] : std::vector<std::pair<std::string, std::string>>{
           {"table_info", R"j("CREATE TABLE t@ (id INT, total REAL)")j"},
           {"columns", R"(["id","total_@"])"},
           {"target_language", R"("German")"},
           {"task", R"("Say it in as few words as you can")"},
           {"source", R"("a b c d e f g h i j k l m n o p q r s t u @")"}}) {
    const std::string pattern = strf(R"({{"question":"q@?","answer":"a","{}":{}}})", name, value);
    const Offered offered = offered_for(pattern);
    ASSERT_EQ(offered.size(), 2U) << name;
    EXPECT_EQ(offered[1], "--data-columns ignore=" + name);
    EXPECT_EQ(read_lines(numbered_rows(pattern), {.judges_values = false}).rows.size(), 30U);
  }
  EXPECT_EQ(offered_for(R"({"text":"all of shop @","sql":"SELECT * FROM s@"})").at(0),
            "--data-columns instruction=text,output=sql");
}

TEST(TriedHints, SettingsOfARequestAreMetadata) {
  expect_rows_like(
      R"({"messages":[{"role":"user","content":"about order @"},{"role":"assistant","content":"$"}],)"
      R"("parallel_tool_calls":false,"tool_choice":{"type":"function"},"function_call":"auto"})",
      kClassified);
}

TEST(TriedHints, AFlagThatFailsOnTheRowsIsNotOffered) {
  const std::string pattern = "#only=answer,instruction={tool_used}%0A%0A{question}'";
  EXPECT_EQ(offered_for(R"({"question":"q@","answer":"a","tool_used":true})"),
            (Offered{pattern, "--data-columns ignore=tool_used"}));
  // The pattern would hide the column that is mapped.
  EXPECT_EQ(offered_for(R"({"Frage":"q@","answer":"a","tool_used":true})",
                        mapping_recipe("instruction=Frage")),
            Offered{"--data-columns ignore=tool_used"});
  const Offered pair = offered_for(
      R"({"prompt":"q@","chosen":"a","rejected":"b","reason":"the first one is correct"})",
      {.preference = Preference::kPairs});
  ASSERT_EQ(pair.size(), 2U);
  EXPECT_TRUE(pair[0].starts_with("#only=chosen|rejected,")) << pair[0];
}

TEST(TriedHints, LeavingOutCoversTheFieldsOfAllRows) {
  const ReadRows read =
      read_lines(numbered_rows(R"({"question":"q","answer":"a","passage%":"p@"})"));
  ASSERT_TRUE(read.error);
  EXPECT_TRUE(read.error->hint.ends_with("ignore=passage0,ignore=passage1,ignore=passage2"));
}

TEST(TriedHints, PreferenceDataGetsTheFlagsThatFitItsForm) {
  EXPECT_EQ(offered_for(R"({"prompt":"q@","chosen":"a","rejected":"b"})"),
            (Offered{"--training-mode dpo", "--data-columns output=chosen"}));
  EXPECT_EQ(offered_for(R"({"prompt":"q@","completion":"a","label":true})"),
            (Offered{"--training-mode kto", "--data-columns ignore=label"}));
}

TEST(RowLayouts, PairsOfTurnsAndBareListsAreConversations) {
  for (const char* pattern : {
           R"({"conversation":[{"system":"","input":"about order @","output":"$"}]})",
           R"({"conversation":[{"human":"about order @","assistant":"$"}]})",
           R"([{"role":"user","content":"about order @"},{"role":"assistant","content":"$"}])",
           R"([{"from":"human","value":"about order @"},{"from":"gpt","value":"$"}])",
       }) {
    expect_rows_like(pattern, kClassified);
  }
  expect_rows_like(
      R"({"conversation":[{"system":"s","input":"a","output":"b"},{"input":"c","output":"@"}]})",
      R"({"system":"s","history":[["a","b"]],"instruction":"c","output":"@"})");
}

TEST(SystemPrompt, EachConversationWithoutOneGetsItAndKeepsItsDigest) {
  const RowsRecipe recipe{.system_prompt = R"(Say \"it\".\n)"};
  constexpr std::string_view kWith =
      R"({"system":"Say \"it\".\n","question":"about order @","answer":"$"})";
  expect_rows_like(kClassified, kWith, recipe);
  expect_rows_like(R"({"prompt":"about order @","completion":"$"})", kWith, recipe);
  constexpr std::string_view kOwn = R"({"system":"s","question":"q@","answer":"$"})";
  expect_rows_like(kOwn, kOwn, recipe);
  EXPECT_EQ(read_lines(kClassified, recipe).rows.at(0).digest,
            read_lines(kClassified).rows.at(0).digest);
  const ReadRows pair = read_lines(R"({"prompt":"q","chosen":"a","rejected":"b"})",
                                   {.system_prompt = "s", .preference = Preference::kPairs});
  for (const NormalRow& side : {pair.rows.at(0), pair.rows.at(0).partner.at(0)}) {
    EXPECT_TRUE(
        side.json.starts_with(R"({"kind":"chat","messages":[{"content":"s","role":"system"},)"));
  }
}

}  // namespace
}  // namespace yeto::data
