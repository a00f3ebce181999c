// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/chat_templates.h"

#include <filesystem>
#include <set>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/words.h"

namespace yeto::config {
namespace {

// The keys of the tables in python/yeto/text/_template_formats.py; a test compares them.
constexpr std::string_view kAxolotlTemplates =
    "alpaca aya chatml cohere deepseek_v2 deepseek_v3 exaone falcon_h1 gemma gemma3 gemma3n gemma4 "
    "gemma4_unified jamba llama3 llama4 llava mistral_v1 mistral_v2v3 mistral_v3_tekken "
    "mistral_v7_tekken nemotron_h phi_3 phi_35 phi_4 pixtral qwen2_vl qwen3 qwen3_5 qwen_25";
constexpr std::string_view kLlamaFactoryTemplates =
    "alpaca chatml deepseek deepseek3 deepseekr1 default empty falcon_h1 gemma gemma2 gemma3 glm4 "
    "gpt_oss llama2 llama3 llama4 llava ministral3 mistral mistral_small phi phi4 phi4_mini "
    "pixtral qwen qwen2_vl qwen3 qwen3_5 qwen3_5_nothink qwen3_nothink qwen3_vl qwen3_vl_nothink "
    "vicuna yi zephyr";
constexpr std::string_view kTemplateFallback = "tokenizer_default_fallback_";
constexpr std::size_t kTemplateBytesMax = std::size_t{1} << 24;

std::set<std::string> template_names(std::string_view conventions) {
  std::string names(kLlamaFactoryTemplates);
  if (conventions != "llama-factory") {
    names += strf(" {}", kAxolotlTemplates);
  }
  const std::vector<std::string> words = split(names, ' ');
  return {words.begin(), words.end()};
}

}  // namespace

bool is_template_name(std::string_view name, std::string_view conventions) {
  if (name.starts_with(kTemplateFallback)) {
    name.remove_prefix(kTemplateFallback.size());
  }
  return template_names(conventions).contains(std::string(name));
}

bool is_inline_template(const std::string& value, std::string_view conventions) {
  const bool is_jinja = value.find("{{") != value.npos || value.find("{%") != value.npos;
  std::error_code problem;
  return (is_jinja || is_template_name(value, conventions)) &&
         !std::filesystem::is_regular_file(value, problem);
}

Result<std::string> read_template_flag(const std::string& value, std::string_view conventions) {
  if (is_inline_template(value, conventions)) {
    return value;
  }
  std::error_code problem;
  if (value.find_first_of("/.") == value.npos && !std::filesystem::exists(value, problem)) {
    const std::set<std::string> names = template_names(conventions);
    return fail(ErrorCode::kData, strf("no chat template or file is named {}", value), "",
                strf("pass a Jinja file, or one of: {}",
                     joined(std::vector<std::string>(names.begin(), names.end()))));
  }
  return read_text_file(value, kTemplateBytesMax);
}

}  // namespace yeto::config
