// SPDX-License-Identifier: Apache-2.0
#include <gtest/gtest.h>

#include "yeto/data/rows/json_tree.h"
#include "yeto/data/rows/rows_testing.h"

namespace yeto::data {
namespace {

constexpr std::string_view kSkyTool = R"({"name":"sky","parameters":{"type":"object"}})";
constexpr std::string_view kSkyCall = R"("tool_calls":[{"name":"sky","arguments":{"at":"it's"}}])";
constexpr std::string_view kSkyTag =
    R"(<tool_call>{"name": "sky", "arguments": {"at": "it's"}}</tool_call>)";

std::string said(std::string_view role, std::string_view text, std::string_view more = "") {
  return strf(R"({{"role":"{}","content":"{}"{}{}}})", role, canonical_text(text),
              more.empty() ? "" : ",", more);
}

// The row in its normal form, or "dropped".
std::string tagged_row(const std::vector<std::string>& messages, bool has_tools = true,
                       RowsRecipe recipe = {}) {
  std::string list;
  for (const std::string& message : messages) {
    list += (list.empty() ? "" : ",") + message;
  }
  const ReadRows read = read_lines(
      strf(R"({{"messages":[{}],"tools":[{}]}})", list, has_tools ? kSkyTool : ""), recipe);
  return read.dropped(Rule::kToolShape) > 0 ? "dropped" : read.rows.at(0).json;
}

std::string answered(std::string_view text, std::string_view more = "") {
  return tagged_row({said("user", "Sky?"), said("assistant", text, more)});
}

TEST(CallTags, CallsAreReadAsJsonOrAsPythonPrintsThem) {
  const std::string call = answered("", kSkyCall);
  EXPECT_EQ(answered(kSkyTag), call);
  EXPECT_EQ(answered("<tool_call>\n{'arguments': {'at': \"it's\"}, 'name': 'sky'}\n</tool_call>\n"),
            call);
  EXPECT_EQ(answered(R"(<tool_call>\n{"name": "sky", "arguments": {"at": 'it\'s'}}\n</tool_call>)"),
            call);
  EXPECT_EQ(answered(kSkyTag.substr(0, kSkyTag.rfind('<'))), call);
  EXPECT_EQ(answered(strf("Wait. {}", kSkyTag)), answered("Wait.", kSkyCall));
  EXPECT_EQ(answered(R"(<tool_call>{"name":"f","arguments":{"a":"</tool_call>"}}</tool_call>)"),
            answered("", R"("tool_calls":[{"name":"f","arguments":{"a":"</tool_call>"}}])"));
}

TEST(CallTags, ACallThatCannotBeReadDropsItsRow) {
  EXPECT_EQ(answered("<tool_call>\n{\"name\": \"sky\",\n</tool_call>"), "dropped");
  EXPECT_EQ(answered("<tool_call>\n<function=sky></function>\n</tool_call>"), "dropped");
}

TEST(CallTags, MentionsStayText) {
  for (const std::string& text :
       {std::string("Calls stand between <tool_call> and </tool_call>"),
        std::string("<tool_call> opens a call."), strf("Write {} to call it.", kSkyTag),
        strf("Like this:\n```\n{}\n```", kSkyTag), strf("<think>\n{}\n</think>No.", kSkyTag)}) {
    EXPECT_NE(answered(text).find(canonical_text(text)), std::string::npos) << text;
  }
}

TEST(CallTags, TagsStayWithoutToolsAndForOtherTrainers) {
  const std::vector<std::string> talk = {said("user", "Sky?"), said("assistant", kSkyTag)};
  EXPECT_NE(tagged_row(talk, false).find("<tool_call>"), std::string::npos);
  EXPECT_NE(tagged_row(talk, true, {.has_settled_fields = true}).find("<tool_call>"),
            std::string::npos);
}

TEST(CallTags, ToolsAreListedOnceAndOtherInstructionsStay) {
  const auto row = [](const std::string& system, bool has_tools) {
    return tagged_row({said("system", system), said("user", "Sky?"), said("assistant", kSkyTag)},
                      has_tools);
  };
  const std::string system = strf(
      "Be kind. You get functions in <tools></tools> tags. Here they are:\n<tools>\n{}\n</tools>\n"
      "Call them in <tool_call> tags, like this:\n<tool_call>\n{{\"name\": <name>}}\n</tool_call>"
      "Speak French.",
      kSkyTool);
  EXPECT_EQ(row(system, true), row("Be kind. \nSpeak French.", true));
  EXPECT_EQ(row(system, false), row(system, true));
  EXPECT_EQ(row(strf("Use these: <tools>[{}]</tools>", kSkyTool), false), answered(kSkyTag));
}

TEST(CallTags, EachResultIsAMessageWithoutItsTags) {
  const auto row = [](std::vector<std::string> results) {
    results.insert(results.begin(), {said("user", "Sky?"), said("assistant", "", kSkyCall)});
    results.push_back(said("assistant", "Rain."));
    return tagged_row(results);
  };
  const std::string both =
      "<tool_response>\n3 </tool_response> 4\n</tool_response>\n<tool_response>\n"
      "{\"name\": \"sky\", \"content\": {\"rain\": true}}\n</tool_response>";
  const std::string plain = row(
      {said("tool", "3 </tool_response> 4"), said("tool", R"({"rain":true})", R"("name":"sky")")});
  EXPECT_EQ(row({said("tool", both)}), plain);
  EXPECT_EQ(row({said("user", both)}), plain);
}

TEST(Xlam, AnswersAreCallsAndParametersBecomeASchema) {
  const std::string tools = canonical_text(
      R"([{"name": "f", "parameters": {"type": {"description": "Kind.", "type": "str"},)"
      R"( "n": {"type": "List[int], optional", "default": []}}}])");
  const ReadRows read =
      read_lines(strf(R"({{"id":0,"query":"Go.","answers":"{}","tools":"{}"}})",
                      canonical_text(R"([{"name": "f", "arguments": {"type": "a"}}])"), tools));
  EXPECT_EQ(read.texts(),
            read_lines(R"({"messages":[{"role":"user","content":"Go."},{"role":"assistant",)"
                       R"("tool_calls":[{"name":"f","arguments":{"type":"a"}}]}],"tools":[{"name":)"
                       R"("f","parameters":{"type":"object","properties":{"type":{"type":"string",)"
                       R"("description":"Kind."},"n":{"type":"array","default":[]}},)"
                       R"("required":["type"]}}]})")
                .texts());
  EXPECT_EQ(read.rows.size(), 1U);
}

TEST(CallsInColumns, AnswerTheQuestionBesideThem) {
  const ReadRows wanted =
      read_lines(R"({"messages":[{"role":"user","content":"Go."},{"role":"assistant",)"
                 R"("tool_calls":[{"name":"f","arguments":{"a":1}}]}]})");
  ASSERT_EQ(wanted.rows.size(), 1U);
  for (const char* const row : {
           R"({"user_prompt":"Go.","tool_calls":[{"tool_name":"f","tool_args":{"a":1}}]})",
           R"({"question":"Go.","answer":"","tool_calls":[{"tool":"f","params":{"a":1}}]})",
           R"({"input":"Go.","function_call":"{\"name\":\"f\",\"arguments\":{\"a\":1}}"})",
           R"({"prompt":"Go.","tool":"f","args":{"a":1}})",
           R"({"query":"Go.","function_name":"f","arguments":"{\"a\": 1}"})",
       }) {
    EXPECT_EQ(read_lines(row).texts(), wanted.texts()) << row;
  }
}

}  // namespace
}  // namespace yeto::data
