// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/shape/response_length.h"

#include <algorithm>
#include <filesystem>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/config/agents.h"
#include "yeto/config/chat_templates.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/fleet/spec/conflicts.h"
#include "yeto/model/tensor_names.h"

namespace yeto::fleet {
namespace {

constexpr int kThinkingTokens = 8192;
// verl's 8B recipes give one turn 1,024 to 2,048 tokens, and ReTool gives an episode 16,384.
constexpr int kAgentTokens = 4096;
constexpr int kThinkingAgentTokens = 16384;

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

// As many of `tokens` as the model's context holds after the prompt; all if that is unknown.
std::int64_t fitting(std::int64_t tokens, const FlagValues& flags, config::Facts facts) {
  const std::optional<double> context = number_of(facts["model.max_position_embeddings"]);
  const double prompt = flags.number("rollout-max-prompt-len");
  return context && *context < prompt + static_cast<double>(tokens)
             ? static_cast<std::int64_t>(std::max(0.0, *context - prompt))
             : tokens;
}

// This fetches config.json, because many models have a shorter context than an agent would get.
std::int64_t agent_tokens(const FlagValues& flags, bool thinks) {
  const Result<SizedModel> model = size_model(flags);
  return fitting(thinks ? kThinkingAgentTokens : kAgentTokens, flags,
                 model ? model->facts : local_model_facts(flags));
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

void choose_response_length(FlagValues& flags, std::vector<std::string>& notes) {
  if (!config::is_rl(flags)) {
    return;
  }
  const bool thinks = is_thinking_model(flags);
  if (config::is_multi_turn(flags)) {
    const std::int64_t tokens = agent_tokens(flags, thinks);
    if (tokens >= flags.integer("rollout-max-response-len") &&
        set_default_response_length(std::to_string(tokens), flags)) {
      notes.push_back(strf("--rollout-max-response-len {}: an episode has several turns{}", tokens,
                           thinks ? ", and the model reasons in each" : ""));
    }
  } else if (thinks &&
             fitting(kThinkingTokens, flags, local_model_facts(flags)) == kThinkingTokens &&
             set_default_response_length(std::to_string(kThinkingTokens), flags)) {
    notes.push_back(strf("--rollout-max-response-len {}: the model reasons before it answers",
                         kThinkingTokens));
  }
}

}  // namespace yeto::fleet
