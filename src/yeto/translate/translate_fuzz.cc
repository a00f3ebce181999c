// SPDX-License-Identifier: Apache-2.0
// Any text as another trainer's config, and as each file that it names.
#include "yeto/base/fuzz_testing.h"
#include "yeto/config/config.h"
#include "yeto/translate/translate.h"

namespace {

using namespace yeto;

Bytes example(Rng& rng) {
  constexpr const char* kExamples[] = {
      "base_model: m\nlearning_rate: 1e-4\nadapter: lora\nlora_r: 8\nlora_alpha: 8\ndatasets:\n"
      "- &d {path: a/b, type: alpaca, split: 'train[:5%]'}\n"
      "- {<<: *d, type: {format: '{instruction} {input}'}}\n",
      "model_name_or_path: m\nstage: dpo\ndataset: d\nd: {file_name: f, columns: {chosen: c}}\n",
      "model_name_or_path: m\ndataset_name: d\nuse_peft: true\nreward_funcs: [accuracy_reward]\n"};
  return fuzz::bytes_of(kExamples[rng.below(std::size(kExamples))]);
}

}  // namespace

YETO_FUZZ_EXAMPLES(example)

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  static std::string text;
  text = fuzz::text_of({data, size});
  const std::string args[] = {"--config=run.yaml", "--print-config"};
  const auto read = [](const std::string&) -> Result<std::string> { return text; };
  const config::ParsedLine line = translate::parse_line(config::kLaunch, args, read, nullptr);
  for (const config::FlagError& error : line.errors) {
    YETO_CHECK(!error.what.empty(), "a refusal without a reason");
  }
  static_cast<void>(config::print_config(config::kLaunch, line.values));
  return 0;
}
