// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/shape/response_length.h"

#include <algorithm>
#include <filesystem>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/config/chat_templates.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/fleet/spec/conflicts.h"

namespace yeto::fleet {
namespace {

constexpr int kThinkingTokens = 8192;

// Nothing for a model on the Hub, so that a plan does not depend on what has been downloaded.
std::optional<std::string> local_chat_template(const FlagValues& flags) {
  const auto read = [](const std::filesystem::path& path) {
    return read_text_file(path, std::size_t{16} << 20).value_or("");
  };
  // With a named template, the model's own tells whether it reasons.
  if (flags.has("chat-template") && !config::is_template_name(flags.text("chat-template"), "")) {
    return config::read_template_flag(flags.text("chat-template"), "").value_or("");
  }
  const std::filesystem::path folder = flags.text("model");
  if (std::error_code problem; !std::filesystem::is_directory(folder, problem)) {
    return std::nullopt;
  }
  const std::string own = read(folder / "chat_template.jinja");
  return own.empty()
             ? text_in(try_parse_json(read(folder / "tokenizer_config.json")), "chat_template")
             : own;
}

bool is_thinking_model(const FlagValues& flags) {
  if (std::ranges::count(flags.list("template-arg"), "enable-thinking=false",
                         [](const std::string& one) { return plain_name(one); }) > 0) {
    return false;
  }
  if (const std::optional<std::string> source = local_chat_template(flags)) {
    return source->find("<think>") != std::string::npos;
  }
  const std::string model = flags.text("model");
  const std::string id = plain_name(model_id(flags, model).value_or(model));
  const auto names = [&](std::string_view words) {
    return std::ranges::any_of(split(words, ' '), [&](const std::string& word) {
      return id.find(word, id.find('/') + 1) != std::string::npos;
    });
  };
  return names("think reasoning deepseek-r1 qwq gpt-oss") ||
         (names("qwen3") && !names("base instruct coder"));
}

}  // namespace

bool set_default_response_length(const std::string& tokens, FlagValues& flags) {
  if (flags.given("rollout-max-response-len") || flags.given("seq-len")) {
    return false;
  }
  flags.set("rollout-max-response-len", {tokens, "", "default"});
  const std::int64_t both =
      flags.integer("rollout-max-prompt-len") + flags.integer("rollout-max-response-len");
  flags.set("seq-len", {std::to_string(both), "", "default"});
  return true;
}

void allow_for_thinking(FlagValues& flags, std::vector<std::string>& notes) {
  if (!config::is_rl(flags) || !config::recipe_has(flags, Behavior::kRlThinkingLength) ||
      !is_thinking_model(flags)) {
    return;
  }
  const double needed = flags.number("rollout-max-prompt-len") + kThinkingTokens;
  const double context =
      number_of(local_model_facts(flags)["model.max_position_embeddings"]).value_or(needed);
  if (context >= needed && set_default_response_length(std::to_string(kThinkingTokens), flags)) {
    notes.push_back(strf("--rollout-max-response-len {}: the model reasons before it answers",
                         kThinkingTokens));
  }
}

}  // namespace yeto::fleet
