// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <array>
#include <regex>
#include <string_view>

#include "yeto/artifact/call_parsers.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"

namespace yeto::artifact {
namespace {

struct CallFormat {
  std::array<std::string_view, 2> markers = {};  // The template's source has both.
  std::string_view vllm = {};                    // Empty if the server has no parser for it.
  std::string_view sglang = {};
  std::string_view reasoning = {};   // The parser in both servers, if calls need one.
  std::string_view vllm_token = {};  // Without it in the tokenizer, vLLM refuses to start.
  std::string_view note = {};
};

// The names of vLLM 0.32 and SGLang 1.0.1, tested by tests/serving/test_call_parsers.py. The first
// match counts. <tool_call> is first, because Yeto's standard format may precede any template.
constexpr CallFormat kCallFormats[] = {
    {.markers = {"</tool_call>", "<parameter="}, .vllm = "qwen3_coder", .sglang = "qwen3_coder"},
    {.markers = {"</tool_call>", "<arg_key>"}, .vllm = "glm47", .sglang = "glm47"},
    {.markers = {"</tool_call>", "\"name"}, .vllm = "hermes", .sglang = "hermes"},
    {.markers = {"<|tool_call>"}, .vllm = "gemma4", .sglang = "gemma4", .reasoning = "gemma4"},
    {.markers = {"<seed:tool_call>"}, .vllm = "seed_oss"},
    {.markers = {"<minimax:tool_call>"}, .vllm = "minimax_m2", .sglang = "minimax-m2"},
    {.markers = {"<|tool_calls_section_begin|>"}, .vllm = "kimi_k2", .sglang = "kimi_k2"},
    {.markers = {"<|channel|>", "<|call|>"},
     .vllm = "openai",
     .note = "vLLM does not use the chat template of gpt-oss, so its prompts may differ"},
    {.markers = {"｜DSML｜", "function_calls"},
     .vllm = "deepseek_v32",
     .sglang = "deepseekv32",
     .note = "vLLM and SGLang have their own code for the prompts of DeepSeek V3.2, so they may "
             "differ from those of training"},
    {.markers = {"<｜tool▁sep｜>", "```json"},
     .vllm = "deepseek_v3",
     .sglang = "deepseekv3",
     .vllm_token = "<｜tool▁calls▁begin｜>"},
    {.markers = {"<｜tool▁sep｜>"},
     .vllm = "deepseek_v31",
     .sglang = "deepseekv31",
     .vllm_token = "<｜tool▁calls▁begin｜>"},
    {.markers = {"[TOOL_CALLS]", "[CALL_ID]"}},  // vLLM takes the ID for a part of the name.
    {.markers = {"[TOOL_CALLS]", "[ARGS]"},
     .vllm = "mistral",
     .sglang = "mistral",
     .vllm_token = "[TOOL_CALLS]"},
    {.markers = {"[TOOL_CALLS] ["},
     .vllm = "mistral",
     .sglang = "mistral",
     .vllm_token = "[TOOL_CALLS]"},
    {.markers = {"[TOOL_CALLS]"}, .vllm = "mistral", .vllm_token = "[TOOL_CALLS]"},
    {.markers = {"ipython", "\"parameters\": "},
     .vllm = "llama3_json",
     .sglang = "llama3",
     .vllm_token = "<|python_tag|>"},
};

struct ReasoningFormat {
  std::string_view marker;  // In the source of a template that writes <think>.
  std::string_view vllm;
  std::string_view sglang;
};

// The first match counts.
constexpr ReasoningFormat kReasoningFormats[] = {
    {"<arg_key>", "glm45", "glm45"},
    {"<minimax:tool_call>", "minimax_m2", "minimax"},
    {"<|tool_calls_section_begin|>", "kimi_k2", "kimi_k2"},
    {"<|im_start|>", "qwen3", "qwen3"},
    {"", "deepseek_r1", "deepseek-r1"},
};

// The source of the template that servers use for a request with tools.
std::string tool_template(const std::filesystem::path& folder) {
  for (const char* name : {"additional_chat_templates/tool_use.jinja", "chat_template.jinja"}) {
    if (const Result<std::string> source = read_text_file(folder / name)) {
      return *source;
    }
  }
  for (const char* name : {"tokenizer_config.json", "chat_template.json"}) {
    const Json settings = try_parse_json(read_text_file(folder / name).value_or(""));
    if (const Json stored = member(settings, "chat_template"); !stored.is_null()) {
      return stored.is_string() ? stored.get<std::string>() : compact_json(stored);
    }
  }
  return "";
}

bool has_text(std::string_view text, std::string_view part) {
  return text.find(part) != std::string_view::npos;
}

CallFormat call_format_of(std::string_view source) {
  for (const CallFormat& format : kCallFormats) {
    if (has_text(source, format.markers[0]) && has_text(source, format.markers[1])) {
      return format;
    }
  }
  return {};
}

// Whether answers begin with reasoning by default. If they do not, a reasoning parser would wait
// for </think>, and return the whole answer as reasoning.
bool thinks_by_default(std::string_view source) {
  // python/yeto/text/_template_fit.py writes what follows this, to shorten the generation prompt.
  const std::size_t end = std::min(source.find("{%- endset %}{#yeto"), source.size());
  const std::string_view own = source.substr(0, end);
  const std::string_view prompt = own.substr(std::min(own.rfind("add_generation_prompt"), end));
  if (!has_text(prompt, "<think>") || has_text(source.substr(end), "~ \"<think>")) {
    return false;
  }
  // The first default counts, and those that training adds are in front.
  static const std::regex kDefault(
      R"(set (?:enable_)?thinking = (?:(?:enable_)?thinking \| default\()?(true|false))");
  std::cmatch found;
  if (std::regex_search(own.data(), own.data() + own.size(), found, kDefault)) {
    return found[1] == "true";
  }
  return !has_text(prompt, "thinking is true");
}

ReasoningFormat reasoning_format_of(std::string_view source) {
  if (const std::string_view name = call_format_of(source).reasoning; !name.empty()) {
    return {"", name, name};
  }
  const auto matches = [&](const ReasoningFormat& one) { return has_text(source, one.marker); };
  return thinks_by_default(source) ? *std::ranges::find_if(kReasoningFormats, matches)
                                   : ReasoningFormat{};
}

CallParsers tool_call_parsers(const std::filesystem::path& folder, std::string_view source) {
  // Yeto's named templates read `tool_calls` also if they only refuse them.
  if (!has_text(source, "tool_calls") ||
      (has_text(source, "cannot render tool calls") && !has_text(source, "</tool_call>"))) {
    return {};
  }
  CallFormat format = call_format_of(source);
  if (!format.vllm_token.empty() &&
      !has_text(read_text_file(folder / "tokenizer.json").value_or(""), format.vllm_token)) {
    format.vllm = {};
  }
  CallParsers parsers;
  std::string without_parser;
  if (format.vllm.empty()) {
    without_parser = "vLLM";
  } else {
    parsers.vllm_flags = strf(" --enable-auto-tool-choice --tool-call-parser {}", format.vllm);
  }
  if (format.sglang.empty()) {
    without_parser += without_parser.empty() ? "SGLang" : " and SGLang";
  } else {
    parsers.sglang_flags = strf(" --tool-call-parser {}", format.sglang);
  }
  if (!without_parser.empty()) {
    parsers.notes.push_back(strf(
        "tool calls will not work in {}: Yeto knows no --tool-call-parser for this chat template",
        without_parser));
  }
  if (!format.note.empty()) {
    parsers.notes.emplace_back(format.note);
  }
  return parsers;
}

}  // namespace

CallParsers call_parsers(const std::filesystem::path& folder) {
  const std::string source = tool_template(folder);
  CallParsers parsers = tool_call_parsers(folder, source);
  if (const ReasoningFormat reasoning = reasoning_format_of(source); !reasoning.vllm.empty()) {
    parsers.vllm_flags += strf(" --reasoning-parser {}", reasoning.vllm);
    parsers.sglang_flags += strf(" --reasoning-parser {}", reasoning.sglang);
  }
  parsers.turns_thinking_off = has_text(source, "enable_thinking | default(false) %}{#yeto");
  return parsers;
}

}  // namespace yeto::artifact
