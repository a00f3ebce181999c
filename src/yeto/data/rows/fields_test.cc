// SPDX-License-Identifier: Apache-2.0
// Every field of a row is used or reported. Rows in the forms of other trainers are compared with
// the same row in the standard form.
#include <gtest/gtest.h>

#include "yeto/data/rows/rows_testing.h"

namespace yeto::data {
namespace {

constexpr std::string_view kQuestion = R"({"role":"user","content":"q"})";
constexpr std::string_view kAnswer = R"({"role":"assistant","content":"a"})";

// A row with one question, one answer and further columns.
std::string chat_with(std::string_view columns) {
  return strf(R"({{"messages":[{},{}]{}{}}})", kQuestion, kAnswer, columns.empty() ? "" : ",",
              columns);
}

// A row whose first answer has further fields.
std::string first_answer_with(std::string_view fields) {
  return strf(R"({{"messages":[{0},{{"role":"assistant","content":"bad",{1}}},{0},{2}]}})",
              kQuestion, fields, kAnswer);
}

RowsRecipe with_columns(const std::string& word) {
  RowsRecipe recipe;
  recipe.columns = parse_columns(std::vector{word}).value();
  return recipe;
}

void expect_same_row(std::string_view row, std::string_view standard,
                     const RowsRecipe& recipe = {}) {
  const ReadRows read = read_lines(row, recipe);
  ASSERT_EQ(read.rows.size(), 1U) << row << "\n" << read.what() << read.report.text();
  EXPECT_EQ(read.texts(), read_lines(standard).texts()) << row;
  EXPECT_EQ(read.report.text(), "") << row;
}

// A row with a question and an answer in columns, and further ones.
std::string question_with(std::string_view columns) {
  return strf(R"({{"question":"q","answer":"a",{}}})", columns);
}

// The unused fields of one row, with "!" after those for which it is refused.
std::string unused_of(std::string_view rows, const RowsRecipe& recipe = {}) {
  const ReadRows read = read_lines(rows, recipe);
  std::string out;
  for (const UnusedField& field : read.report.unused()) {
    out += strf("{}{}{}", out.empty() ? "" : " ", field.name, field.affects_training ? "!" : "");
  }
  const bool is_clear = out.find('!') == std::string::npos;
  EXPECT_EQ(read.rows.size(), is_clear ? 1U : 0U) << rows << read.what() << read.report.text();
  EXPECT_EQ(read.what().starts_with("1 of 1 rows have a field"), !is_clear) << read.what();
  return out;
}

TEST(RowFields, CommonNamesAndSpellingsAreRead) {
  for (
      const char* row : {
          R"({"instruction":"q","response":"a","context":"","category":"open_qa"})",
          R"({"question":"q","answer":"a"})",
          R"({"query":"q","response":"a","history":[]})",
          R"({"problem":"q","solution":"a"})",
          R"({"inputs":"q","targets":"a"})",
          R"({"prompt":"q","response":"a"})",
          R"({" INSTRUCTION\u00a0":"q","Output":"a","History":"","System Prompt":"","tools":""})",
          R"({"instruction":"q","output":"a","text":"### Instruction: q ### Response: a"})",
          R"({"conversation":[{"from":"human","value":"q"},{"role":"bot","text":"a"}]})",
          R"({"Messages":"[{\"Role\":\"user\",\"Content\":\"q\"},{\"role\":\"assistant\",\"content\":\"a\"}]"})",
          R"({"contents":[{"role":"user","parts":[{"text":"q"}]},{"role":"model","parts":[{"text":"a"}]}]})",
          R"({"messages":[{"role":"user","content":[{"type":"text","value":"q"}]},{"role":"assistant","content":[{"type":"output_text","text":"a"}]}]})",
      }) {
    expect_same_row(row, chat_with(""));
  }
  const char* const with_input = R"({"instruction":"q","input":"c","output":"a"})";
  expect_same_row(R"({"instruction":"q","Input":"c","output":"a"})", with_input);
  expect_same_row(R"({"instruction":"q","context":"c","response":"a"})", with_input);
  expect_same_row(R"({"Prompt":"q","Completion":"a"})", R"({"prompt":"q","completion":"a"})");
  expect_same_row(
      R"({"prompt":"[{\"role\":\"user\",\"content\":\"q\"}]","completion":"[{\"role\":\"assistant\",\"content\":\"a\"}]"})",
      strf(R"({{"prompt":[{}],"completion":[{}]}})", kQuestion, kAnswer));
}

TEST(RowFields, AListOfMessagesMayBeAnsweredByAString) {
  const std::string standard = strf(R"({{"prompt":[{}],"completion":[{}]}})", kQuestion, kAnswer);
  expect_same_row(strf(R"({{"prompt":[{}],"completion":"a"}})", kQuestion), standard);
  expect_same_row(strf(R"({{"input":[{}],"output":"a"}})", kQuestion), standard);
  expect_same_row(R"({"prompt":"[{\"role\":\"user\",\"content\":\"q\"}]","response":"a"})",
                  standard);
  const ReadRows python =
      read_lines(R"({"prompt":"[{'role': 'user', 'content': 'q'}]","completion":"a"})");
  EXPECT_TRUE(python.rows.empty());
  EXPECT_NE((python.what() + python.report.text()).find("Python literal"), std::string::npos);
}

TEST(RowFields, StructuredToolResultsStayJsonAndListsAreNotGlued) {
  const auto with_result = [](std::string_view result) {
    return strf(
        R"({{"messages":[{},{{"role":"assistant","tool_calls":[{{"name":"f","arguments":{{}}}}]}},{{"role":"tool","content":{}}},{}]}})",
        kQuestion, result, kAnswer);
  };
  expect_same_row(with_result(R"({"sum":"a\nb"})"), with_result(R"("{\"sum\":\"a\\nb\"}")"));
  expect_same_row(with_result(R"(["x","y"])"), with_result(R"("[\"x\",\"y\"]")"));
  expect_same_row(with_result(R"([{"title":"x","text":"y"}])"),
                  with_result(R"("[{\"title\":\"x\",\"text\":\"y\"}]")"));
  expect_same_row(with_result(R"([{"type":"text","text":"y"}])"), with_result(R"("y")"));
  EXPECT_TRUE(read_lines(strf(R"({{"messages":[{},{{"role":"assistant","content":["x","y"]}}]}})",
                              kQuestion))
                  .rows.empty());
}

TEST(RowFields, ContentIsNotTakenForMetadata) {
  EXPECT_EQ(unused_of(question_with(R"("clinical_note":"The patient has had a fever.")")),
            "clinical_note!");
  EXPECT_EQ(unused_of(question_with(R"("A":"yes")")), "A!");
  EXPECT_EQ(unused_of(question_with(R"("column 3":"it is")")), "column 3!");
  EXPECT_EQ(unused_of(question_with(R"("column 1":"17")")), "column 1");
  EXPECT_EQ(unused_of(question_with(R"("source":"the second edition of our own handbook")")),
            "source");
  EXPECT_EQ(unused_of(R"({"instruction":"q","output":"a","text":"[INST] q [/INST] a </s>"})"),
            "text");
}

TEST(RowFields, NumbersAndBooleansAreAnswersAsWritten) {
  expect_same_row(R"({"question":"q","answer":4.50})", R"({"input":"q","output":"4.50"})");
  expect_same_row(R"({"prompt":"q","completion":false})", R"({"prompt":"q","completion":"false"})");
}

TEST(RowFields, ASystemColumnIsReadInEveryChatFormat) {
  const std::string standard =
      strf(R"({{"messages":[{{"role":"system","content":"s"}},{},{}]}})", kQuestion, kAnswer);
  expect_same_row(chat_with(R"("system":"s")"), standard);
  expect_same_row(chat_with(R"("system":[{"type":"text","text":"s"}])"), standard);
  expect_same_row(chat_with(R"("systemInstruction":{"parts":[{"text":"s"}]})"), standard);
  expect_same_row(R"({"id":"1","system_prompt":"s","question":"q","response":"a"})", standard);
  expect_same_row(R"({"system":"s",)" + standard.substr(1), standard);
  EXPECT_EQ(unused_of(R"({"system":"other",)" + standard.substr(1)), "system");
  EXPECT_EQ(unused_of(R"({"system":"s","prompt":"q","completion":"a"})"), "system!");
}

TEST(RowFields, TurnSwitchesOfOtherTrainersAreObeyed) {
  for (const char* off :
       {R"("loss":false)", R"("loss":0.0)", R"("training":false)", R"("Train":"False")",
        R"("loss_weight":0.0)", R"("loss_scale":0)", R"("step_loss_mask":0)", R"("masked":true)",
        R"("weight":0,"loss":false)", R"("train":null,"loss":false)"}) {
    expect_same_row(first_answer_with(off), first_answer_with(R"("train":false)"));
  }
  expect_same_row(first_answer_with(R"("masked":false)"), first_answer_with(R"("train":true)"));
  EXPECT_EQ(
      unused_of(strf(
          R"({{"prompt":[{0},{{"role":"assistant","content":"b","train":true}},{0}],"completion":[{1}]}})",
          kQuestion, kAnswer)),
      "prompt[].train!");
  EXPECT_EQ(unused_of(first_answer_with(R"("loss_weight":0.5)")), "messages[].loss_weight!");
  EXPECT_EQ(unused_of(first_answer_with(R"("train":true,"loss":false)")), "messages[].loss!");
  EXPECT_EQ(unused_of(strf(R"({{"messages":[{{"role":"user","content":"q","train":true}},{}]}})",
                           kAnswer)),
            "messages[].train!");
}

TEST(RowFields, TokenMasksAreObeyed) {
  const char* const standard = R"({"input_ids":[5,6,7],"labels":[-100,6,7]})";
  for (
      const char* row : {
          R"({"input_ids":[5,6,7],"completion_mask":[0,1,1]})",
          R"({"input_ids":[5,6,7],"assistant_masks":[false,true,true],"attention_mask":[1,1,1]})",
          R"({"input_ids":[5,6,7],"labels":[5,6,7],"loss_mask":[0,1,1],"completion_mask":[1,1,1]})",
          R"({"input_ids":[0,5,6,7,0],"completion_mask":[0,0,1,1,1],"attention_mask":[0,1,1,1,0]})",
          R"({"input_ids":"[5, 6, 7]","completion_mask":"[0, 1, 1]","labels":""})",
      }) {
    expect_same_row(row, standard);
  }
  for (const char* mask : {R"("loss_mask":[0,1])", R"("attention_mask":[1,1,2])"}) {
    EXPECT_EQ(read_lines(strf(R"({{"input_ids":[5,6,7],{}}})", mask)).dropped(Rule::kSchema), 1U);
  }
  for (const char* row : {R"({"input_ids":[5,99999999999]})",
                          R"({"input_ids":[5,0],"labels":[-100,99999999999999999999]})",
                          R"({"input_ids":[5,6,7],"loss_weights":[0,1,1e999]})"}) {
    EXPECT_EQ(read_lines(row).dropped(Rule::kSchema), 1U) << row;
  }
  EXPECT_EQ(unused_of(R"({"input_ids":[5,6],"seq_lengths":[1,1],"my_mask":[0,1],"length":2})"),
            "seq_lengths! my_mask! length");
}

TEST(RowFields, CallsOfOtherTrainersAreRead) {
  const auto standard = [](std::string_view id) {
    return strf(
        R"({{"tools":[{{"name":"f","parameters":{{"type":"object"}}}}],"messages":[{0},{{"role":"assistant","content":"t","reasoning":"r","tool_calls":[{{"id":"{2}","name":"f","arguments":{{"x":1}}}},{{"name":"f"}}]}},{{"role":"tool","tool_call_id":"{2}","content":"o"}},{1}]}})",
        kQuestion, kAnswer, id);
  };
  expect_same_row(  // Anthropic
      strf(
          R"({{"tools":[{{"name":"f","input_schema":{{"type":"object"}}}}],"messages":[{},{{"role":"assistant","content":[{{"type":"thinking","thinking":"r","signature":"x"}},{{"type":"text","text":"t"}},{{"type":"tool_use","id":"c","name":"f","input":{{"x":1}}}},{{"type":"tool_use","name":"f"}}]}},{{"role":"user","content":[{{"type":"tool_result","tool_use_id":"c","is_error":false,"content":[{{"type":"text","text":"o"}}]}}]}},{}]}})",
          kQuestion, kAnswer),
      standard("c"));
  expect_same_row(  // ms-swift, with OpenAI's older name for the tools
      strf(
          R"({{"functions":[{{"name":"f","parameters":{{"type":"object"}}}}],"messages":[{},{{"role":"assistant","content":"t","thinking":"r"}},{{"role":"tool_call","content":"{{\"name\":\"f\",\"arguments\":{{\"x\":1}}}}"}},{{"role":"tool_call","content":"{{\"name\":\"f\"}}"}},{{"role":"tool_response","content":"o"}},{}]}})",
          kQuestion, kAnswer),
      standard(""));
  expect_same_row(  // LLaMA-Factory
      strf(
          R"({{"tools":[{{"name":"f","parameters":{{"type":"object"}}}}],"messages":[{},{{"role":"assistant","content":[{{"type":"reasoning","value":"r"}},{{"type":"text","value":"t"}},{{"type":"tool_call","value":"{{\"name\":\"f\",\"parameters\":{{\"x\":1}}}}"}},{{"type":"tool_call","name":"f"}}]}},{{"role":"tool","content":"o"}},{}]}})",
          kQuestion, kAnswer),
      standard(""));
}

TEST(RowFields, TemplateArgumentsTravelWithTheRow) {
  const std::string row = chat_with(R"("chat_template_kwargs":{"enable_thinking":false,"x":null})");
  EXPECT_TRUE(
      read_lines(row).texts().at(0).ends_with(R"(],"template_args":{"enable_thinking":false}})"));
  expect_same_row(chat_with(R"("enable_thinking":false)"), row);
  expect_same_row(chat_with(R"("chat_template_kwargs":"{\"enable_thinking\": false}")"), row);
  EXPECT_EQ(unused_of(chat_with(R"("chat_template_kwargs":{"add_generation_prompt":true})")),
            "chat_template_kwargs.add_generation_prompt!");
}

TEST(RowFields, UnusedFieldsAreFoundAtEveryLevel) {
  EXPECT_EQ(
      unused_of(first_answer_with(
          R"("mask":true,"timestamp":1,"refusal":null,"tool_calls":[{"index":0,"type":"function","function":{"name":"f","argumnets":"{\"x\":1}"}}])")),
      "messages[].tool_calls[].index messages[].tool_calls[].function.argumnets! messages[].mask! "
      "messages[].timestamp");
  EXPECT_EQ(
      unused_of(strf(
          R"({{"messages":[{},{{"role":"assistant","content":[{{"text":"a","train":false}}]}}]}})",
          kQuestion)),
      "messages[].content[].train!");
  EXPECT_EQ(unused_of(R"({"instruction":"q","output":"first","output":"a"})"), "output");
  EXPECT_EQ(unused_of(R"({"problem":"q","solution":"a","answer":"4"})"), "answer");
  EXPECT_EQ(unused_of(R"({"input":"q","output":"a","user":"ann"})"), "user");
}

TEST(RowFields, OnlyWhatCouldChangeTrainingIsRefused) {
  EXPECT_EQ(
      unused_of(chat_with(
          R"("id":1,"source":"a web page that has a long name","prompt_id":"x","metadata":{"a":1},"batch":"b7","prompt_tokens":9,"prompt":"q","context":"")")),
      "id source prompt_id metadata batch prompt_tokens prompt context");
  EXPECT_EQ(
      unused_of(chat_with(
          R"("weight":0,"sampleWeight":2,"label":0,"documents":[{}],"sytem":"x","image_url":"v","skip":true)")),
      "weight! sampleWeight! label! documents! sytem! image_url! skip!");
  EXPECT_EQ(unused_of(chat_with(R"("weight":1,"label":"sports","skip":false,"in_old_train":false,)"
                                R"("body":"The tide is high at noon.")")),
            "weight label skip in_old_train body");
}

TEST(RowFields, AColumnBesideAQuestionIsRefusedIfItMayHoldTheTask) {
  constexpr std::string_view kProse = R"("The tide is high at noon.")";
  for (const char* name : {"passage", "Textstelle", "body", "hint", "original_text", "choices"}) {
    EXPECT_EQ(unused_of(question_with(strf(R"("{}":{})", name, kProse))), strf("{}!", name));
  }
  for (const char* name : {"explanation", "original_question", "seed", "generations", "topic",
                           "reference_answer", "r1_solution_2", "judge_feedback"}) {
    EXPECT_EQ(unused_of(question_with(strf(R"("{}":{})", name, kProse))), name);
  }
  EXPECT_EQ(unused_of(R"({"question":"red or blue?","answer":"red","choices":["red","blue"]})"),
            "choices");
  EXPECT_EQ(unused_of(R"({"text":"t","summary":"The tide is high at noon.","url":"u"})"),
            "summary! url");
  EXPECT_EQ(unused_of(question_with(R"("source_context":"direct_user")")), "source_context");
  EXPECT_EQ(unused_of(question_with(R"("source_context":"High tide")")), "source_context!");
  EXPECT_EQ(unused_of(question_with(R"("first_choice":"red")")), "first_choice!");
}

TEST(RowFields, AColumnOfReasoningIsReadUnlessTheFieldsAreSettled) {
  const std::string row = question_with(R"("Complex_CoT":"First, the tide must turn.")");
  expect_same_row(row, question_with(R"("reasoning_content":"First, the tide must turn.")"));
  expect_same_row(question_with(R"("reasoning":"on")"), chat_with(""));
  const ReadRows settled = read_lines(row, {.has_settled_fields = true});
  EXPECT_EQ(settled.texts(), read_lines(chat_with("")).texts());
  EXPECT_EQ(settled.noted(Rule::kUnusedField), 1U);
}

TEST(RowFields, TheReportHasNameCountAndPlace) {
  std::string rows = R"({"instruction":"q","output":"a","id":1}
{"instruction":"q","imput":"x","output":"a","id":2}
{"instruction":"q","imput":"y","output":"a"})";
  EXPECT_EQ(read_lines(rows).error->hint,
            "to use it, pass --data-columns input=imput\n"
            "to leave it out, pass --data-columns ignore=imput");
  for (int i = 0; i < 37; ++i) {
    rows +=
        "\n"
        R"({"instruction":"q","output":"a"})";
  }
  const ReadRows read = read_lines(rows);
  EXPECT_EQ(read.rows.size(), 38U);
  EXPECT_EQ(read.dropped(Rule::kUnusedField), 2U);
  EXPECT_NE(read.report.text().find("rows.jsonl:2: unused field `imput` in 2 rows could change "
                                    "what is trained; did you mean `input`?"),
            std::string::npos)
      << read.report.text();
  EXPECT_TRUE(read.report.metadata_text().ends_with(
      "rows.jsonl:1: unused field `id` in 2 rows (metadata)\n"));
}

TEST(RowFields, TheListOfUnusedFieldsIsBounded) {
  std::string columns;
  for (std::size_t i = 0; i < 2 * kUnusedFieldsMax; ++i) {
    columns += strf(R"("c{}":1,)", i);
  }
  const std::string row = chat_with(columns + R"("weight":0)");
  const ReadRows read = read_lines(row + "\n" + row);
  ASSERT_EQ(read.report.unused().size(), kUnusedFieldsMax + 1);
  EXPECT_EQ(read.report.unused().back().rows, 2U);
  EXPECT_TRUE(read.report.unused().back().affects_training);
}

TEST(RowFields, MediaAndEmptyQuestionsMeetARule) {
  for (const std::string& row :
       {chat_with(R"("image":"gull.png")"), first_answer_with(R"("images":["x"])"),
        std::string(R"({"question":"q","answer":"a","audio":{"path":"x"}})")}) {
    EXPECT_EQ(read_lines(row).dropped(Rule::kMedia), 1U) << row;
  }
  expect_same_row(chat_with(R"("images":[],"video":"")"), chat_with(""));
  EXPECT_EQ(read_lines(strf(R"({{"messages":[{{"role":"user"}},{}]}})", kAnswer))
                .noted(Rule::kEmptyPrompt),
            1U);
  EXPECT_NE(read_lines(R"({"messages":"[{'role': 'user'}]"})").report.text().find("json.dumps"),
            std::string::npos);
}

TEST(RowFields, PreferenceDataIsRefusedAsSuch) {
  for (
      const std::string& row : {
          chat_with(R"("label":false)"),
          chat_with(R"("kto_tag":true)"),
          chat_with(R"("rejected_response":"b")"),
          std::string(R"({"prompt":"q","completion":"a","Label":"TRUE"})"),
          std::string(
              R"({"conversations":[{"from":"human","value":"q"}],"chosen":{"value":"a"},"rejected":{"value":"b"}})"),
          std::string(
              R"({"input":{"messages":[]},"preferred_output":[1],"non_preferred_output":[2]})"),
      }) {
    EXPECT_TRUE(read_lines(row).what().starts_with("preference data")) << row;
    EXPECT_EQ(read_lines(row, {.format = RowFormat::kOpenai}).dropped(Rule::kPreference), 1U)
        << row;
  }
  // The chosen conversation, repeated for supervised fine-tuning.
  EXPECT_EQ(
      unused_of(chat_with(strf(R"("chosen":[{0},{1}],"rejected":[{0}])", kQuestion, kAnswer))),
      "chosen rejected");
  expect_same_row(R"({"text":"t","label":true})", R"({"input":"t","output":true})");
  EXPECT_EQ(unused_of(R"({"text":"t","labels":[1,2]})"), "labels!");
  expect_same_row(R"({"prompt":"q","chosen":"a","rejected":"b"})", chat_with(""),
                  with_columns("output=chosen,ignore=rejected"));
}

TEST(RowFields, OneBadRowDoesNotHideTheFormat) {
  for (const std::string bad : {R"({"prompt":"q","completion":null})", R"({"text":"t"})", "{}",
                                R"({"chosen":"a","rejected":"b"})"}) {
    const std::string good =
        "\n"
        R"({"prompt":"q","completion":"a"})";
    const ReadRows read = read_lines(strf("{0}{1}{1}", bad, good));
    EXPECT_EQ(read.rows.size(), 2U) << bad << read.what();
    EXPECT_NE(read.report.text().find("rows.jsonl:1: "), std::string::npos);
  }
}

TEST(RowFields, ARefusedFormatNamesWhatElseIsWrong) {
  EXPECT_NE(read_lines(R"({"data":[{"text":"t"}]})").error->hint.find("jq"), std::string::npos);
  EXPECT_NE(read_lines("{\"x\":1}\n{oops\n").error->where.find("rows.jsonl:2"), std::string::npos);
}

TEST(RowFields, ColumnsCanBeMapped) {
  const char* const row = R"({"Frage, kurz":"q","Antwort":"a","output":"b","text":"more"})";
  const RowsRecipe both = with_columns("instruction=Frage, kurz,output=antwort");
  expect_same_row(R"({"Frage, kurz":"q","Antwort":"a","output":"b"})", chat_with(""), both);
  EXPECT_EQ(unused_of(row, both), "output text!");
  expect_same_row(R"({"x":"q","y":"a"})", R"({"prompt":"q","completion":"a"})",
                  with_columns("prompt=x, completion=y"));
  expect_same_row(R"({"turns":[{"who":"user","says":"q"},{"who":"assistant","says":"a"}]})",
                  chat_with(""), with_columns("messages=turns,role=who,content=says"));
  EXPECT_EQ(unused_of(chat_with(R"("label":true,"image":"debian")"),
                      with_columns("ignore=label,ignore=image")),
            "label image");
  EXPECT_EQ(read_lines(chat_with(""), with_columns("system=persona")).what(),
            "no row has the column `persona`");
  EXPECT_NE(read_lines(R"({"x":"q","y":"a"})").error->hint.find("--data-columns"),
            std::string::npos);
}

TEST(RowFields, WrongMappingsAreRefused) {
  const auto error_of = [](const std::string& word) {
    return parse_columns(std::vector{word}).error();
  };
  EXPECT_EQ(error_of("Frage=instruction").hint, "the field comes first: instruction=Frage");
  for (const char* word : {"", "output", "output=", "=a", "a=b=c"}) {
    EXPECT_EQ(error_of(word).code, ErrorCode::kUsage) << word;
  }
  EXPECT_EQ(error_of("output=a,output=b").code, ErrorCode::kConflict);
  EXPECT_EQ(error_of("input=a,output=a").code, ErrorCode::kConflict);
}

}  // namespace
}  // namespace yeto::data
