// SPDX-License-Identifier: Apache-2.0
// Any bytes as a file of rows. The first byte chooses format, suffix and flags. What comes out is
// JSON, and a conversation that is read again is the same row.
#include "yeto/base/fuzz_testing.h"
#include "yeto/data/rows/json_tree.h"
#include "yeto/data/rows/normaliser.h"
#include "yeto/data/rows/row_stream.h"

namespace {

using namespace yeto;
using namespace yeto::data;

constexpr std::string_view kExamples[] = {
    R"({"messages":[{"role":"system","content":"s"},{"role":"user","content":[{"type":"text","text":"q"}]},{"role":"assistant","content":null,"reasoning":"r","tool_calls":[{"id":"1","type":"function","function":{"name":"f","arguments":"{\"b\":1,\"a\":2}"}}]},{"role":"tool","tool_call_id":"1","content":"x"},{"role":"assistant","content":"a","weight":1}],"tools":[{"name":"f"}]})",
    R"({"conversations":[{"from":"human","value":"q"},{"from":"function_call","value":"{\"name\":\"f\"}"},{"from":"observation","value":"o"},{"from":"gpt","value":"a"}],"system":"s","tools":"[]"})",
    R"({"instruction":"i","input":"n","output":"o","system":"s","history":[["a","b"]]})",
    R"({"prompt":[{"role":"user","content":"q"}],"completion":[{"role":"assistant","content":"a"}]})",
    R"({"prompt":"p","completion":"c"})",
    R"({"text":"t"})",
    R"({"tools":[{"name":"f"}],"messages":[{"role":"system","content":"<tools>[{\"name\":\"f\"}]</tools>"},{"role":"user","content":"q"},{"role":"assistant","content":"a <tool_call>{\"name\":\"f\",\"arguments\":{}}</tool_call>"},{"role":"user","content":"<tool_response>x</tool_response>"},{"role":"assistant","content":"a"}]})",
    R"({"query":"q","tools":[{"name":"f","parameters":{"a":{"type":"int"}}}],"answers":[{"name":"f"}]})",
    R"({"prompt":"q","tool":"f","args":{"a":1}})",
    R"({"System":"s","id":1,"chat_template_kwargs":{"b":1,"a":2},"functions":[{"name":"f","input_schema":{}}],"messages":[{"role":"human","text":"q","x":1},{"role":"assistant","loss":true,"content":[{"type":"thinking","thinking":"r"},{"type":"tool_use","id":"1","name":"f","input":{}}]},{"role":"user","content":[{"type":"tool_result","tool_use_id":"1","content":"x"}]},{"role":"tool_call","content":"{\"name\":\"f\"}"}]})",
    R"({"Question":"q","context":"c","answer":4,"history":"[]","label":1})",
    R"({"input_ids":"[1,2,3]","completion_mask":[0,1,1],"attention_mask":[1,1,0]})",
    R"({"input_ids":[1,2,3],"labels":[-100,2,3]})",
    R"([{"text":"t"},{"text":"u"}])",
};
constexpr const char* kNames[] = {"rows.jsonl", "rows.json", "rows.jsonl.gz", "rows.jsonl.zst"};

Bytes example(Rng& rng) {
  Bytes out{static_cast<std::uint8_t>(rng.next())};
  for (std::uint64_t rows = 1 + rng.below(3); rows > 0; --rows) {
    const std::string_view row = kExamples[rng.below(std::size(kExamples))];
    out.insert(out.end(), row.begin(), row.end());
    out.push_back('\n');
  }
  return out;
}

RowsRecipe recipe_for(std::uint8_t choice, const fuzz::Folder& folder) {
  RowsRecipe recipe;
  SourceWord word;
  word.text = word.place = (folder.path() / kNames[choice & 3U]).string();
  recipe.sources.push_back(word);
  recipe.format = static_cast<RowFormat>((choice >> 2U) % 7);
  recipe.lossy = (choice & 64U) != 0;
  recipe.keep_empty = recipe.lossy;
  recipe.dedup = (choice & 128U) != 0 ? DedupBy::kPrompt : DedupBy::kOff;
  recipe.row_bytes_max = 4096;
  recipe.digests = false;
  return recipe;
}

void check(const NormalRow& row, const RowsRecipe& recipe) {
  JsonTree tree;
  YETO_CHECK(!tree.parse(row.json), "a row that is no JSON");
  std::string sorted;
  append_sorted(tree.root(), sorted);
  YETO_CHECK(sha256(as_bytes_view(sorted)) == row.digest, "the digest is of another text");
  if (row.kind == RowKind::kChat) {
    RowsRecipe all = recipe;
    all.keep_empty = true;
    all.train_on = TrainOn::kAll;
    const Normalised again = Normaliser(all).run(tree.root(), RowFormat::kOpenai);
    YETO_CHECK(!again.refusal && again.row.digest == row.digest, "read again, it is another row");
  }
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  static const fuzz::Folder folder;
  fuzz::Input input(data, size);
  const RowsRecipe recipe = recipe_for(input.byte(), folder);
  folder.write(std::filesystem::path(recipe.sources.front().place).filename().string(),
               input.rest());
  const Result<std::vector<Source>> sources = find_sources(recipe);
  YETO_CHECK(sources.has_value(), "the file is there");
  Result<std::unique_ptr<RowStream>> stream = RowStream::open(recipe, *sources);
  while (stream) {
    const Result<std::optional<NormalRow>> row = (*stream)->next();
    if (!row || !*row) {
      break;
    }
    check(**row, recipe);
  }
  return 0;
}

YETO_FUZZ_EXAMPLES(example)
