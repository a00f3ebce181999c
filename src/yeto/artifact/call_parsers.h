// SPDX-License-Identifier: Apache-2.0
// The parsers with which vLLM and SGLang return a model's tool calls and reasoning as such, and not
// as text. They follow from the formats in which its chat template writes them. Thread-safe.
#pragma once

#include <filesystem>
#include <string>
#include <vector>

namespace yeto::artifact {

// All members are empty for a template without tool calls and reasoning.
struct CallParsers {
  std::string vllm_flags;  // Each flag has a space before it.
  std::string sglang_flags;
  std::vector<std::string> notes;   // What a server cannot do with this template.
  bool turns_thinking_off = false;  // Training has made enable_thinking=false the default.
};

// For the chat template and tokenizer in `folder`.
CallParsers call_parsers(const std::filesystem::path& folder);

}  // namespace yeto::artifact
