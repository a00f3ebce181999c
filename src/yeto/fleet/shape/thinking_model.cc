// SPDX-License-Identifier: Apache-2.0

#include <algorithm>
#include <filesystem>

#include "yeto/base/files.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/config/chat_templates.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/fleet/spec/conflicts.h"
#include "yeto/model/tensor_names.h"

namespace yeto::fleet {
namespace {

// Empty if the folder has none.
std::string template_in(const std::filesystem::path& folder) {
  const auto read = [&](const char* name) {
    return read_text_file(folder / name, std::size_t{16} << 20).value_or("");
  };
  const std::string own = read("chat_template.jinja");
  return own.empty() ? text_in(try_parse_json(read("tokenizer_config.json")), "chat_template")
                     : own;
}

// Nothing for a model on the Hub.
std::optional<std::string> local_chat_template(const FlagValues& flags) {
  // With a named template, the model's own tells whether it reasons.
  if (flags.has("chat-template") && !config::is_template_name(flags.text("chat-template"), "")) {
    return config::read_template_flag(flags.text("chat-template"), "").value_or("");
  }
  std::error_code problem;
  const bool is_local = std::filesystem::is_directory(flags.text("model"), problem);
  return is_local ? std::optional(template_in(flags.text("model"))) : std::nullopt;
}

bool has_template_arg(const FlagValues& flags, const std::string& setting) {
  return std::ranges::count(flags.list("template-arg"), setting,
                            [](const std::string& one) { return plain_name(one); }) > 0;
}

// The last resort if no template can be had.
bool is_named_as_thinking(const std::string& id) {
  const std::string name = plain_name(id.substr(id.find('/') + 1));
  return model::contains_any(name, {"think", "reasoning", "deepseek-r1", "qwq", "gpt-oss"}) ||
         (model::contains_any(name, {"qwen3"}) &&
          !model::contains_any(name, {"base", "instruct", "coder"}));
}

}  // namespace

bool is_thinking_model(const FlagValues& flags) {
  // Granite and DeepSeek call their switch `thinking`.
  if (has_template_arg(flags, "enable-thinking=false") ||
      has_template_arg(flags, "thinking=false")) {
    return false;
  }
  if (has_template_arg(flags, "enable-thinking=true") || has_template_arg(flags, "thinking=true")) {
    return true;
  }
  std::optional<std::string> source = local_chat_template(flags);
  if (!source) {
    const std::string id = model_id(flags, flags.text("model")).value_or(flags.text("model"));
    for (const KnownModel& known : catalogue().models) {
      if (known.hub_id == id && known.thinks) {
        return *known.thinks;
      }
    }
    source = fetch_chat_template(id, flags).transform(template_in).value_or("");
    if (source->empty()) {
      return is_named_as_thinking(id);
    }
  }
  return model::contains_any(*source, {"<think>", ":think>", "[THINK]", "<|channel|>analysis"});
}

}  // namespace yeto::fleet
