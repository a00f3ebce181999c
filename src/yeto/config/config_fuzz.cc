// SPDX-License-Identifier: Apache-2.0
// Any text as a config file: refusals with their place, or values that can be printed.
#include "yeto/base/fuzz_testing.h"
#include "yeto/config/config.h"

namespace {

using namespace yeto;
using namespace yeto::config;

Bytes example(Rng& rng) {
  return fuzz::bytes_of(
      rng.below(2) == 0 ? "model: &m m\ndata:\n  - a\n  - \"b\"\nlora:\n  lora_r: 8\n  dora: yes\n"
                        : R"({"tokens": "3M", "sync": {"quorum": "all"}, "data": ["a"]})");
}

}  // namespace

YETO_FUZZ_EXAMPLES(example)

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const Config config = parse_config(kLaunch, std::string(fuzz::text_of({data, size})), "run.yaml");
  for (const FlagError& error : config.errors) {
    YETO_CHECK(error.place && !error.what.empty(), "a refusal without place or reason");
  }
  static_cast<void>(print_config(kLaunch, config.values));
  return 0;
}
