// SPDX-License-Identifier: Apache-2.0
// Any bytes as a log, a request and a list of tools. The first byte chooses suffix and options.
// Every row that comes out is one that data/rows reads, whatever was hidden in it.
#include "yeto/base/fuzz_testing.h"
#include "yeto/data/rows/local_files.h"
#include "yeto/data/rows/normaliser.h"
#include "yeto/data/traces/request.h"
#include "yeto/data/traces/trace_file.h"

namespace {

using namespace yeto;
using namespace yeto::data;

constexpr std::string_view kExamples[] = {
    R"({"type":"session_meta","payload":{"id":"s","dynamic_tools":[{"name":"t","inputSchema":{}}]}})",
    R"({"type":"response_item","payload":{"type":"message","role":"user","content":[{"type":"input_text","text":"mail a@b.org\nDB_PASSWORD=hunter2"}]}})",
    R"({"type":"event_msg","payload":{"type":"user_message","message":"mail a@b.org"}})",
    R"({"type":"response_item","payload":{"type":"reasoning","summary":[{"type":"summary_text","text":"r"}],"encrypted_content":"x"}})",
    R"({"type":"response_item","payload":{"type":"function_call","name":"f","arguments":"{\"password\":\"hunter22\"}","call_id":"1"}})",
    R"({"type":"response_item","payload":{"type":"function_call_output","call_id":"1","output":"{\"token\":\"abcdef123456\\n\"}"}})",
    R"({"type":"response_item","payload":{"type":"custom_tool_call","name":"p","input":"/home/me\nx","call_id":"2"}})",
    R"({"type":"response_item","payload":{"type":"message","role":"assistant","content":[{"type":"output_text","text":"done"}]}})",
    R"({"type":"event_msg","payload":{"type":"thread_rolled_back","num_turns":1}})",
    R"({"schema_version":"ATIF-v1.7","steps":[{"source":"user","message":"q"},{"source":"agent","message":"a","tool_calls":[{"tool_call_id":"1","function_name":"f","arguments":{"a":1}}],"observation":{"results":[{"source_call_id":"1","content":"o"}]}}]})",
    R"({"type":"user","sessionId":"s","uuid":"1","parentUuid":null,"message":{"content":"q"}})",
    R"({"type":"assistant","sessionId":"s","uuid":"2","parentUuid":"1","message":{"id":"m","content":[{"type":"tool_use","id":"t","name":"Read","input":{"file_path":[1,{"a":null}]}}]}})",
    R"({"type":"user","sessionId":"s","uuid":"3","parentUuid":"2","message":{"content":[{"type":"tool_result","tool_use_id":"t","content":[{"type":"image"}]}]}})",
    R"({"type":"user","sessionId":"s","uuid":"4","parentUuid":"1","isMeta":true,"isSidechain":true,"message":{"content":"c"}})",
    R"({"type":"response_item","payload":{"type":"additional_tools","tools":[{"type":"custom","name":"f"}]}})",
    R"({"type":"response_item","payload":{"type":"function_call_output","call_id":"1","output":["äöü äöü","b"]},"metadata":{"fallback_token_limit_override":1}})",
    R"({"type":"compacted","payload":{"message":"done"}})",
    R"({"type":"compacted","payload":{"replacement_history":[{"role":"user","content":"s"}]}})",
    R"({"type":"attachment","sessionId":"s","uuid":"5","parentUuid":"1","attachment":{"type":"prompt_snapshot","systemPrompt":["p"],"tools":[{"name":"Read"}]}})",
    R"({"type":"attachment","sessionId":"s","uuid":"6","parentUuid":"3","rendered":[{"content":"r\n"}],"renderedRole":"system"})",
    R"({"type":"system","subtype":"compact_boundary","sessionId":"s","uuid":"7","parentUuid":null,"compactMetadata":{"preservedSegment":{"headUuid":"1","tailUuid":"2","anchorUuid":"7"}}})",
    R"({"tools":[{"type":"custom","name":"p"},{"name":"n","tools":[{"name":"f","parameters":{}}]}]})",
    R"({"type":"response_item","payload":{"type":"function_call","name":"f","arguments":"{\"cmd\":[\"curl\",\"-u\",\"a:bcd\"]}"}})",
    R"({"type":"user.message","data":{"content":"q"}})",
};

Bytes example(Rng& rng) {
  Bytes out{static_cast<std::uint8_t>(rng.next())};
  for (std::uint64_t lines = 1 + rng.below(8); lines > 0; --lines) {
    const std::string_view line = kExamples[rng.below(std::size(kExamples))];
    const bool is_torn = rng.below(8) == 0;
    const std::string_view written = is_torn ? line.substr(0, rng.below(line.size() + 1)) : line;
    out.insert(out.end(), written.begin(), written.end());
    out.insert(out.end(), is_torn ? 0 : 1, '\n');
  }
  return out;
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  static const fuzz::Folder folder;
  static const std::shared_ptr<const SecretRules> rules = *SecretRules::make({});
  fuzz::Input input(data, size);
  const std::uint8_t choice = input.byte();
  TraceOptions options;
  options.keep_reasoning = (choice & 2U) != 0;
  options.output_chars_max = (choice & 4U) != 0 ? 9 : 0;
  options.part_tokens = (choice & 8U) != 0 ? 20 + choice : 0;
  options.include_failures = true;
  const std::string path =
      folder.write((choice & 1U) != 0 ? "log.json" : "log.jsonl", input.rest()).string();
  const Result<ChatRequest> request =
      read_request((choice & 1U) != 0 ? RequestApi::kResponses : RequestApi::kMessages,
                   read_text_file(path).value_or(""));
  YETO_CHECK(!request || !JsonTree().parse(request->messages), "messages that are no JSON");
  const SourceFile source = *file_named(path, path);
  const TraceTools tools{options, (choice & 16U) != 0 ? nullptr : rules};
  ToolSurvey survey(read_tools_file(path).value_or(std::vector<DeclaredTool>()));
  const Result<FileSurvey> surveyed = survey_file(source, tools);
  if (!surveyed) {
    YETO_CHECK(surveyed.error().hint.starts_with("convert it"), "only other formats are refused");
    return 0;
  }
  for (std::size_t i = 0; i < surveyed->uses.size() && (choice & 32U) == 0; ++i) {
    survey.add(surveyed->uses[i]);
  }
  const Result<ConvertedFile> file =
      convert_file(source, tools, survey.catalog(), SessionTree(surveyed->histories));
  YETO_CHECK(file.has_value(), "a log that can be read gives a report");
  RowsRecipe recipe;
  JsonTree tree;
  for (const ConvertedChat& chat : file->chats) {
    for (const TraceRow& row : chat.rows) {
      YETO_CHECK(!tree.parse(row.json), "a row that is no JSON");
      const Normalised read = Normaliser(recipe).run(tree.root(), RowFormat::kOpenai);
      YETO_CHECK(!read.refusal, "a row that data/rows refuses");
    }
  }
  return 0;
}

YETO_FUZZ_EXAMPLES(example)
