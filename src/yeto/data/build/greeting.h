// SPDX-License-Identifier: Apache-2.0
// Greeting: what a text worker says about the tokenizer, the template and itself before its first
// row.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/rows/recipe.h"

namespace yeto::data {

// One made-up conversation of the self-test.
struct SelfTest {
  std::string name;
  bool ok = false;
  std::string text;  // what the template cannot express
};

struct Greeting {
  std::uint32_t vocabulary = 0;
  std::uint32_t context = 0;  // The model's positions; 0 if unknown.
  std::string tokenizer_sha256;
  std::string template_sha256;       // empty: the tokenizer has no template
  std::string tool_template_sha256;  // of the template for rows with tools, if it is another one
  std::string method;                // how assistant spans are found: tag, prefix, probe, none
  std::optional<std::uint32_t> begin_id;
  std::vector<std::uint32_t> stop_ids;
  std::vector<std::uint32_t> end_ids;  // those of them that end generation
  std::string versions;                // canonical JSON: {"tokenizers":"…","transformers":"…"}
  std::int64_t renderer = 0;
  bool needs_fit = false;  // The template depends on the data; see template_fit.h.
  std::string folder;      // where the model's files lie on this machine
  std::vector<SelfTest> self_test;
  std::string image_refusal;     // Why the model takes no images; empty if it does.
  std::string processor_sha256;  // Of its image processor's settings.
  ChatModel chat_model;
};

// kProtocol for a text that is none; the worker's own refusal keeps its code, place and hint.
Result<Greeting> parse_greeting(std::string_view json);

// The settings of a worker (worker_settings) for further ones: they open the files that the first
// has found, and ask no hub.
std::string settings_for_more(const std::string& settings, const Greeting& greeting);

}  // namespace yeto::data
