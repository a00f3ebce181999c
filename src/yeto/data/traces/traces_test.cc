// SPDX-License-Identifier: Apache-2.0
// Goal: each kind of log becomes the conversation that took place, and rows that data/rows reads
// without a complaint. Method: small logs in the shape of real ones, written for these tests.
#include <gtest/gtest.h>

#include "yeto/base/files.h"
#include "yeto/data/rows/rows_testing.h"
#include "yeto/data/traces/conversation.h"
#include "yeto/data/traces/convert.h"

namespace yeto::data {
namespace {

struct Converted {
  std::vector<std::string> rows;  // without their tools and metadata
  std::vector<std::string> tools;
  std::vector<std::string> metadata;
  TracesReport report;
  std::optional<Error> error;
};

class TracesTest : public testing::Test {
 protected:
  void write(const std::string& name, std::string_view text) { folder_.write("in/" + name, text); }

  Converted convert(TraceOptions options = {}) {
    options.inputs = {folder_ / "in"};
    options.out = folder_ / "rows.jsonl";
    Converted out;
    Result<TracesReport> report = convert_traces(options);
    if (!report) {
      out.error = report.error();
      return out;
    }
    out.report = std::move(*report);
    const std::string text = *read_text_file(options.out);
    for (std::size_t from = 0; from < text.size();) {
      const std::size_t to = text.find('\n', from);
      const std::string line = text.substr(from, to - from);
      const std::size_t cut = line.rfind(",\"metadata\":");
      const std::size_t tools = std::min(line.rfind(",\"tools\":"), cut);
      out.rows.push_back(line.substr(0, tools) + "}");
      out.tools.push_back(line.substr(tools, cut - tools));
      out.metadata.push_back(line.substr(cut + 12, line.size() - cut - 13));
      from = to + 1;
    }
    expect_no_complaint(options.out);
    return out;
  }

  static void expect_no_complaint(const std::filesystem::path& path) {
    RowsRecipe recipe;
    recipe.sources.push_back(*parse_source(path.string()));
    recipe.format = RowFormat::kAuto;
    const ReadRows read = read_all(recipe);
    EXPECT_FALSE(read.error) << read.what();
    EXPECT_EQ(read.report.dropped(), 0U);
    EXPECT_EQ(read.report.noted(), 0U) << read.report.text();
    EXPECT_EQ(read.formats, std::vector{RowFormat::kOpenai});
  }

  TestFolder folder_;
};

std::string wrapped(std::string_view type, std::string_view payload) {
  return strf(R"({{"timestamp":"2026-02-03T10:00:00.000Z","type":"{}","payload":{}}})"
              "\n",
              type, payload);
}
std::string item(std::string_view payload) { return wrapped("response_item", payload); }
std::string shown(std::string_view payload) { return wrapped("event_msg", payload); }
std::string says(std::string_view role, std::string_view text) {
  return item(strf(R"({{"type":"message","role":"{}","content":[{{"type":"{}","text":"{}"}}]}})",
                   role, role == "assistant" ? "output_text" : "input_text", text));
}
std::string talk(std::string_view question, std::string_view answer) {
  return says("user", question) + says("assistant", answer);
}
std::string row(std::string_view messages) { return strf(R"({{"messages":[{}]}})", messages); }
std::string plain(std::string_view role, std::string_view text) {
  return strf(R"({{"role":"{}","content":"{}"}})", role, text);
}

const std::string kSession =
    wrapped("session_meta",
            R"({"id":"s-1","cwd":"/tmp/x","originator":"codex-tui","cli_version":"0.125.0",)"
            R"("base_instructions":{"text":"Be exact."}})") +
    wrapped("turn_context", R"({"cwd":"/tmp/x","model":"gpt-5-codex","effort":"high"})");

TEST_F(TracesTest, ACodexLogIsReadInTheOrderOfTheConversation) {
  write("rollout.jsonl",
        kSession + says("developer", "<permissions instructions>ask first") +
            says("user", "<environment_context>\\n  <cwd>/tmp/x</cwd>") +
            says("user", "list the files") +
            shown(R"({"type":"user_message","message":"list the files","images":[]})") +
            shown(R"({"type":"agent_reasoning","text":"**Looking**"})") +
            item(R"({"type":"reasoning","summary":[{"type":"summary_text","text":"**Looking**"}],)"
                 R"("content":null,"encrypted_content":"gAAAA"})") +
            item(R"({"type":"function_call","name":"shell","arguments":"{\"command\":[\"ls\"]}",)"
                 R"("call_id":"c1"})") +
            shown(R"({"type":"token_count","info":null})") +
            item(R"({"type":"function_call_output","call_id":"c1","output":"a.txt\nb.txt\n"})") +
            item(R"({"type":"custom_tool_call","status":"completed","call_id":"c2",)"
                 R"("name":"apply_patch","input":"*** Begin Patch\n"})") +
            item(R"({"type":"local_shell_call","call_id":"c3","status":"completed",)"
                 R"("action":{"type":"exec","command":["pwd"]}})") +
            item(R"({"type":"local_shell_call_output","call_id":"c3","output":"/tmp/x"})") +
            item(R"({"type":"custom_tool_call_output","call_id":"c2",)"
                 R"("output":[{"type":"input_text","text":"done"}]})") +
            shown(R"({"type":"agent_message","message":"Two files."})") +
            says("assistant", "Two files.") +
            shown(R"({"type":"task_complete","last_agent_message":"Two files."})"));
  TraceOptions options;
  options.keep_reasoning = true;
  const Converted made = convert(options);
  ASSERT_EQ(made.rows.size(), 1U) << made.error->text();
  EXPECT_EQ(
      made.rows[0],
      row(plain(
              "system",
              R"(Be exact.\n\n<permissions instructions>ask first\n\n<environment_context>\n  <cwd>/tmp/x</cwd>)") +
          "," + plain("user", "list the files") +
          R"(,{"role":"assistant","content":"","reasoning_content":"**Looking**","tool_calls":[)"
          R"({"type":"function","id":"c1","function":{"name":"shell","arguments":"{\"command\":[\"ls\"]}"}}]},)"
          R"({"role":"tool","content":"a.txt\nb.txt\n","tool_call_id":"c1"},)"
          R"({"role":"assistant","content":"","tool_calls":[)"
          R"({"type":"function","id":"c2","function":{"name":"apply_patch","arguments":"{\"input\":\"*** Begin Patch\\n\"}"}},)"
          R"({"type":"function","id":"c3","function":{"name":"local_shell","arguments":"{\"type\":\"exec\",\"command\":[\"pwd\"]}"}}]},)"
          R"({"role":"tool","content":"done","tool_call_id":"c2"},)"
          R"({"role":"tool","content":"/tmp/x","tool_call_id":"c3"},)" +
          plain("assistant", "Two files.")));
  EXPECT_EQ(
      made.metadata[0],
      R"({"format":"codex","id":"s-1","model":"gpt-5-codex","part":1,"parts":1,"replacements":0})");
  EXPECT_EQ(made.report.total.calls, 3U);
  EXPECT_EQ(made.report.total.messages, 8U);
  EXPECT_EQ(made.report.total.encrypted, 1U);

  const Converted silent = convert();
  EXPECT_EQ(silent.rows[0].find("Looking"), std::string::npos);
  EXPECT_EQ(silent.rows[0].find("gAAAA"), std::string::npos);
}

TEST_F(TracesTest, LogsOfTheFirstVersionsAreRead) {
  write("old.jsonl",
        R"({"id":"old","timestamp":"2025-05-01T00:00:00Z","instructions":null})"
        "\n"
        R"({"record_type":"state"})"
        "\n"
        R"({"type":"message","role":"user","content":[{"type":"input_text","text":"a?"}]})"
        "\n"
        R"({"type":"message","role":"assistant","content":[{"type":"output_text","text":"a!"}]})"
        "\n");
  EXPECT_EQ(convert().rows, std::vector{row(plain("user", "a?") + "," + plain("assistant", "a!"))});
}

TEST_F(TracesTest, TurnsThatWereTakenBackAreLeftOut) {
  write("a.jsonl", talk("one", "1") + talk("two", "2") + talk("three", "3") +
                       shown(R"({"type":"thread_rolled_back","num_turns":2})") + talk("four", "4"));
  const Converted made = convert();
  EXPECT_EQ(made.rows, std::vector{row(plain("user", "one") + "," + plain("assistant", "1") + "," +
                                       plain("user", "four") + "," + plain("assistant", "4"))});
  EXPECT_EQ(made.report.total.noted.at("taken-back"), 2U);
}

TEST_F(TracesTest, TrajectoriesAreRead) {
  const std::string steps =
      R"([{"step_id":1,"source":"system","message":"Be brief."},)"
      R"({"step_id":2,"source":"user","message":[{"type":"text","text":"weather?"},{"type":"image","source":{}}]},)"
      R"({"step_id":3,"source":"agent","message":"Let me see.","reasoning_content":"need a tool",)"
      R"("tool_calls":[{"tool_call_id":"t1","function_name":"weather","arguments":{"city":"Oslo"}},)"
      R"({"tool_call_id":"t2","function_name":"clock","arguments":{}}],)"
      R"("observation":{"results":[{"source_call_id":"t2","content":"noon"},)"
      R"({"source_call_id":"t1","content":[{"type":"text","text":"rain"}]},)"
      R"({"source_call_id":"t9","content":"lost"}]}},)"
      R"({"step_id":4,"source":"agent","message":"old","is_copied_context":true},)"
      R"({"step_id":5,"source":"agent","message":"Rain.","extra":{"tool_calls":[)"
      R"({"id":"t3","function":{"name":"note","arguments":"{\"a\":1}"}}]}}])";
  write(
      "run.json",
      strf(
          "{{\n \"schema_version\": \"ATIF-v1.7\",\n \"session_id\": \"r\", \"agent\": "
          R"({{"name":"x","version":"1","model_name":"m","tool_definitions":[{{"type":"function",)"
          R"("function":{{"name":"weather","description":"d","parameters":{{"type":"object"}}}}}}]}},)"
          "\n \"steps\": {}}}",
          steps));
  TraceOptions options;
  options.keep_reasoning = true;
  const Converted made = convert(options);
  ASSERT_EQ(made.rows.size(), 1U) << made.error->text();
  EXPECT_EQ(
      made.rows[0],
      R"({"messages":[)" + plain("system", "Be brief.") + "," +
          plain("user", R"(weather?\n\n(media left out))") +
          R"(,{"role":"assistant","content":"Let me see.","reasoning_content":"need a tool","tool_calls":[)"
          R"({"type":"function","id":"t1","function":{"name":"weather","arguments":"{\"city\":\"Oslo\"}"}},)"
          R"({"type":"function","id":"t2","function":{"name":"clock","arguments":"{}"}}]},)"
          R"({"role":"tool","content":"rain","tool_call_id":"t1"},)"
          R"({"role":"tool","content":"noon","tool_call_id":"t2"},)"
          R"({"role":"assistant","content":"old","train":false},)"
          R"({"role":"assistant","content":"Rain.","tool_calls":[)"
          R"({"type":"function","id":"t3","function":{"name":"note","arguments":"{\"a\":1}"}}]}]})");
  EXPECT_TRUE(made.tools[0].starts_with(
      R"(,"tools":[{"type":"function","function":{"name":"weather","description":"d",)"
      R"("parameters":{"type":"object"}}},{"type":"function","function":{"name":"clock",)"));
  EXPECT_EQ(made.metadata[0],
            R"({"format":"atif","id":"r","model":"m","part":1,"parts":1,"replacements":0})");
  EXPECT_EQ(made.report.total.dropped, (Counts{{"result-without-call", 1}}));
  EXPECT_EQ(made.report.total.noted, (Counts{{"call-without-result", 1}, {"media", 1}}));
}

TEST_F(TracesTest, LongOutputsKeepHeadAndTail) {
  std::string text = "ab\\n\u00e4\u20ac\\\"cdefgh";  // 12 characters
  EXPECT_FALSE(shorten(text, 12));
  EXPECT_FALSE(shorten(text, 0));
  std::string odd = text;
  EXPECT_TRUE(shorten(text, 6));
  EXPECT_EQ(text, "ab\\n\\n[6 characters left out]\\nfgh");
  EXPECT_TRUE(shorten(odd, 7));
  EXPECT_EQ(odd, "ab\\n\u00e4\\n[5 characters left out]\\nfgh");

  write("a.jsonl",
        says("user", "q") +
            item(R"({"type":"function_call","name":"f","arguments":"{}","call_id":"1"})") +
            item(strf(R"({{"type":"function_call_output","call_id":"1","output":"{}"}})",
                      std::string(5000, 'x'))) +
            says("assistant", std::string(5000, 'y')));
  const Converted made = convert({.output_chars_max = 4000});
  ASSERT_EQ(made.rows.size(), 1U);
  const std::string kept(2000, 'x');
  EXPECT_NE(made.rows[0].find('"' + kept + "\\n[1000 characters left out]\\n" + kept + '"'),
            std::string::npos);
  EXPECT_NE(made.rows[0].find(std::string(5000, 'y')), std::string::npos);
}

TEST_F(TracesTest, LongConversationsAreSplitAtUserTurns) {
  const std::string long_text(400, 'x');
  write("a.jsonl", says("system", "S") + talk("1 " + long_text, "a") + talk("2 " + long_text, "b") +
                       talk("3 " + long_text + long_text + long_text, "c") + talk("4", "d"));
  TraceOptions options;
  options.part_tokens = 360;
  const Converted made = convert(options);
  ASSERT_EQ(made.rows.size(), 3U);
  for (std::size_t i = 0; i < 3; ++i) {
    EXPECT_TRUE(made.rows[i].starts_with(R"({"messages":[{"role":"system","content":"S"},)"));
    EXPECT_TRUE(
        made.metadata[i].ends_with(strf(R"("part":{},"parts":3,"replacements":0}})", i + 1)));
  }
  EXPECT_NE(made.rows[0].find("2 xx"), std::string::npos);
  EXPECT_NE(made.rows[1].find("3 xx"), std::string::npos);
  EXPECT_NE(made.rows[2].find("\"4\""), std::string::npos);
}

TEST_F(TracesTest, FailedRunsComeOnlyWhenAskedFor) {
  write("aborted.jsonl", talk("a", "half") + shown(R"({"type":"turn_aborted","reason":"x"})"));
  write("later.jsonl",
        talk("b", "half") + shown(R"({"type":"turn_aborted"})") + talk("go on", "b"));
  write("run.json", R"({"schema_version":"ATIF-v1.4","extra":{"success":false},"steps":[)"
                    R"({"source":"user","message":"c"},{"source":"agent","message":"c!"}]})");
  const Converted made = convert();
  EXPECT_EQ(made.rows.size(), 1U);
  EXPECT_EQ(made.report.total.dropped.at("failed"), 2U);
  TraceOptions options;
  options.include_failures = true;
  EXPECT_EQ(convert(options).rows.size(), 3U);
}

TEST_F(TracesTest, OnlyTheTurnThatWasBrokenOffIsLeftOut) {
  write("a.jsonl", talk("a", "b") + talk("c", "half") + shown(R"({"type":"turn_aborted"})"));
  EXPECT_EQ(convert().rows, std::vector{row(plain("user", "a") + "," + plain("assistant", "b"))});
  TraceOptions options;
  options.include_failures = true;
  EXPECT_NE(convert(options).rows.at(0).find("half"), std::string::npos);
}

TEST_F(TracesTest, ARowNeedsTextOfBothSides) {
  write("a.jsonl", says("user", "<environment_context>x") + says("assistant", "hello"));
  write("b.jsonl", says("user", "anybody?") + says("assistant", " \\n"));
  write("c.json", R"({"messages":[{"role":"user","content":"a row is no log"}]})");
  const Converted none = convert();
  ASSERT_TRUE(none.error);
  EXPECT_EQ(none.error->code, ErrorCode::kData);
  EXPECT_FALSE(std::filesystem::exists(folder_ / "rows.jsonl"));
  write("d.jsonl", talk("q", "a") + says("user", "and now?"));
  const Converted made = convert();
  EXPECT_EQ(made.rows, std::vector{row(plain("user", "q") + "," + plain("assistant", "a"))});
  EXPECT_EQ(made.report.total.dropped,
            (Counts{{"no-assistant-text", 1}, {"no-user-text", 1}, {"not-a-trace", 1}}));
  EXPECT_EQ(made.report.total.noted.at("unanswered"), 2U);
}

TEST_F(TracesTest, EqualRowsAndBeginningsOfOthersAreLeftOut) {
  const std::string call =
      item(R"({"type":"function_call","name":"f","arguments":"{}","call_id":"1"})");
  const std::string output = item(R"({"type":"function_call_output","call_id":"1","output":"o"})");
  write("1-begun.jsonl", talk("a", "b") + call);
  write("2-whole.jsonl", talk("a", "b") + call + output + talk("c", "d"));
  write("3-again.jsonl", talk("a", "b") + call + output + talk("c", "d"));
  write("4-other.jsonl", talk("a", "b") + talk("c", "e"));
  const Converted made = convert();
  ASSERT_EQ(made.rows.size(), 2U);
  EXPECT_NE(made.rows[0].find("\"d\""), std::string::npos);
  EXPECT_NE(made.rows[1].find("\"e\""), std::string::npos);
  EXPECT_EQ(made.report.total.dropped.at("duplicate"), 2U);
  EXPECT_EQ(made.report.files[0].counts.rows, 0U);
  TraceOptions options;
  options.dedup = false;
  EXPECT_EQ(convert(options).rows.size(), 4U);
}

TEST_F(TracesTest, BrokenLinesAreCountedNamedAndSkipped) {
  write("a.jsonl",
        kSession + "{\"type\":\n[1]\n" + talk("q", "a\\u0000b") + "{\"timestamp\":\"2026");
  const Converted made = convert();
  ASSERT_EQ(made.rows.size(), 1U);
  EXPECT_NE(made.rows[0].find("a\uFFFDb"), std::string::npos);
  EXPECT_EQ(made.report.files[0].counts.first_bad_lines, (std::vector<std::uint64_t>{3, 4, 7}));
  EXPECT_EQ(made.report.total.noted.at("repaired-text"), 1U);
  TraceOptions options;
  options.strict = true;
  const Converted refused = convert(options);
  ASSERT_TRUE(refused.error);
  EXPECT_EQ(refused.error->code, ErrorCode::kData);
  EXPECT_TRUE(refused.error->where.ends_with("a.jsonl:3"));
}

TEST_F(TracesTest, DamagedFilesAreNamedAndTheOthersConverted) {
  write("a.jsonl", talk("q", "a"));
  write("b.jsonl.gz", "");
  write("c.json.gz", "\x1f\x8b");
  write("d.jsonl", std::string_view("\xff\xfe{\0}\0", 6));
  const Converted made = convert();
  EXPECT_EQ(made.rows.size(), 1U);
  for (std::size_t i = 1; i < 4; ++i) {
    EXPECT_EQ(made.report.files[i].counts.first_bad_lines, std::vector<std::uint64_t>{1}) << i;
    EXPECT_EQ(made.report.files[i].counts.dropped, (Counts{{"not-a-trace", 1}})) << i;
  }
}

TEST_F(TracesTest, AnEndlessCompressedLogIsRefusedAndTablesAreNoLogs) {
  write("a.jsonl", talk("q", "a"));
  write("notes.txt", "no log");
  write("scores.csv", "a,b");
  EXPECT_EQ(convert().report.files.size(), 1U);
  // A zstd frame, then blocks that each repeat a line end 128 Ki times.
  std::string bomb("\x28\xb5\x2f\xfd\0\x38", 6);
  for (int i = 0; i < 30'000; ++i) {
    bomb.append("\x02\0\x10\n", 4);
  }
  write("b.jsonl.zst", bomb);
  EXPECT_NE(convert().error.value_or(Error{}).what.find("expands to more than"), std::string::npos);
}

TEST_F(TracesTest, WhatAProgramAddsToAQuestionIsTheSystems) {
  write("a.jsonl", item(R"({"type":"message","role":"user","content":[)"
                        R"({"type":"input_text","text":"<environment_context>x"},)"
                        R"({"type":"input_text","text":"why?"}]})") +
                       says("assistant", "so"));
  EXPECT_EQ(convert().rows,
            std::vector{row(plain("system", "<environment_context>x") + "," +
                            plain("user", "why?") + "," + plain("assistant", "so"))});
}

TEST_F(TracesTest, RowsAreRedactedBeforeTheyAreCompared) {
  write("a.jsonl", talk("mail to ann@x.org", "sent to ann@x.org"));
  write("b.jsonl", talk("mail to bob@x.org", "sent to bob@x.org"));
  const Converted made = convert();
  ASSERT_EQ(made.rows.size(), 1U);
  EXPECT_EQ(made.rows[0].find("@x.org"), std::string::npos);
  EXPECT_EQ(made.report.total.redacted, (Counts{{"email", 4}}));
  EXPECT_EQ(report_json(made.report).find("ann@"), std::string::npos);
  TraceOptions options;
  options.redact = false;
  EXPECT_EQ(convert(options).rows.size(), 2U);
}

// A conversation drawn at random, as Codex logs it, with all that is written twice.
std::string random_log(Rng& rng, std::string& expected) {
  std::string log = kSession;
  expected = plain("system", R"(Be exact.\n\nWorking directory: /tmp/x)");
  const std::uint64_t turns = 1 + rng.below(5);
  for (std::uint64_t turn = 0; turn < turns; ++turn) {
    const std::string question = strf("q{} {}", turn, std::string(rng.below(9), '?'));
    log += says("user", question) +
           shown(strf(R"({{"type":"user_message","message":"{}"}})", question));
    expected += "," + plain("user", question);
    for (std::uint64_t call = rng.below(4); call > 0; --call) {
      const std::string id = strf("c{}-{}", turn, call);
      const std::string output = strf("out \\\"{}\\\"\\n", rng.below(100));
      log += item(
          strf(R"({{"type":"function_call","name":"f","arguments":"{{\"n\":{}}}","call_id":"{}"}})",
               call, id));
      log += item(
          strf(R"({{"type":"function_call_output","call_id":"{}","output":"{}"}})", id, output));
      expected +=
          strf(R"(,{{"role":"assistant","content":"","tool_calls":[{{"type":"function","id":"{}",)"
               R"("function":{{"name":"f","arguments":"{{\"n\":{}}}"}}}}]}},)",
               id, call) +
          strf(R"({{"role":"tool","content":"{}","tool_call_id":"{}"}})", output, id);
    }
    const std::string answer = strf("a{}", rng.below(1000));
    const std::string echo = shown(strf(R"({{"type":"agent_message","message":"{}"}})", answer));
    log += rng.below(2) == 0 ? echo + says("assistant", answer) : says("assistant", answer) + echo;
    expected += "," + plain("assistant", answer);
  }
  expected = row(expected);
  return log;
}

TEST_F(TracesTest, AnyConversationComesBackForAnyNumberOfThreads) {
  Rng rng(2026);
  std::vector<std::string> expected(120);
  for (std::size_t i = 0; i < expected.size(); ++i) {
    write(strf("{:03}/log.jsonl", i), random_log(rng, expected[i]));
  }
  TraceOptions options;
  options.dedup = false;
  EXPECT_EQ(convert(options).rows, expected);
  options.dedup = true;
  options.part_tokens = 30;
  const std::vector<std::string> alone = convert(options).rows;
  options.threads = 7;
  EXPECT_EQ(convert(options).rows, alone);
}

TEST_F(TracesTest, ItsOwnRowsAreNoInput) {
  write("a.jsonl", talk("q", "a"));
  TraceOptions options;
  options.inputs = {folder_ / "in"};
  options.out = folder_ / "in/rows.jsonl";
  for (int run = 0; run < 2; ++run) {
    const Result<TracesReport> report = convert_traces(options);
    ASSERT_TRUE(report) << report.error().text();
    EXPECT_EQ(report->files.size(), 1U);
  }
  options.inputs = {folder_ / "nowhere"};
  EXPECT_EQ(convert_traces(options).error().code, ErrorCode::kNotFound);
}

}  // namespace
}  // namespace yeto::data
