// SPDX-License-Identifier: Apache-2.0
#include <array>
#include <cmath>
#include <regex>

#include "yeto/adapter/peft_adapter.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/json_text.h"

namespace yeto::adapter {
namespace {

using Json = nlohmann::ordered_json;

// Settings whose adapters are more than W + scale·B·A, with what they are.
constexpr std::array<std::array<const char*, 2>, 10> kNotMerged = {{
    {"alora_invocation_tokens", "an activated LoRA (aLoRA) adapter"},
    {"arrow_config", "an Arrow router over several adapters"},
    {"kasa_config", "a KaSA adapter, whose initialization changed the base model,"},
    {"layer_replication", "an adapter with layer_replication"},
    {"lora_bias", "an adapter with lora_bias"},
    {"monteclora_config", "a MonteCLoRA adapter"},
    {"target_parameters", "LoRA on fused expert tensors"},
    {"trainable_token_indices", "an adapter with trainable_token_indices"},
    {"use_bdlora", "a block-diagonal LoRA (BD-LoRA) adapter"},
    {"use_qalora", "a QA-LoRA adapter"},
}};
// First values that leave the base as it is; others were taken out of its weights.
constexpr std::array<std::string_view, 4> kHarmlessStarts = {"gaussian", "eva", "orthogonal",
                                                             "mica"};

bool is_set(const Json& value) {
  return !value.is_null() && value != Json(false) && !(value.is_structured() && value.empty());
}

Status check_kind(const Json& config, const std::string& where) {
  const auto refuse = [&](std::string what) {
    return fail(ErrorCode::kModel, std::move(what) + " cannot be merged", where,
                "load the adapter on top of its base model instead");
  };
  const std::string type = config.value("peft_type", "");
  if (type != "LORA") {
    return refuse(strf("an adapter of type \"{}\"", type));
  }
  for (const auto& [key, meaning] : kNotMerged) {
    if (is_set(config.value(key, Json()))) {
      return refuse(strf("{} ({})", meaning, key));
    }
  }
  const Json start = config.value("init_lora_weights", Json(true));
  if (start.is_string() && std::find(kHarmlessStarts.begin(), kHarmlessStarts.end(),
                                     start.get<std::string>()) == kHarmlessStarts.end()) {
    return fail(ErrorCode::kModel,
                strf("an adapter whose initialization changed the base model (init_lora_weights "
                     "\"{}\") cannot be merged into the original base",
                     start.get<std::string>()),
                where,
                "save it again with PEFT's path_initial_model_for_weight_conversion to convert it "
                "to a plain LoRA adapter");
  }
  return Unit{};
}

PeftConfig config_of(const Json& json) {
  PeftConfig out;
  const Json base = json.value("base_model_name_or_path", Json());
  out.base = base.is_string() ? base.get<std::string>() : "";
  out.shares_tied = is_set(json.value("ensure_weight_tying", Json()));
  out.rslora = is_set(json.value("use_rslora", Json()));
  out.alpha = json.value("lora_alpha", 8.0);  // PEFT's default
  const Json patterns = json.value("alpha_pattern", Json());
  if (patterns.is_object()) {
    for (const auto& [pattern, alpha] : patterns.items()) {
      out.alpha_pattern.emplace_back(pattern, alpha.get<double>());
      std::regex{pattern};  // throws where it is none
    }
  }
  return out;
}

}  // namespace

double PeftConfig::scale_of(const std::string& module, std::uint64_t rank) const {
  double own = alpha;
  for (const auto& [pattern, other] : alpha_pattern) {
    if (std::regex_match(module, std::regex("(.*\\.)?(" + pattern + ")"))) {
      own = other;
      break;
    }
  }
  const auto r = static_cast<double>(rank);
  return own / (rslora ? std::sqrt(r) : r);
}

Result<PeftConfig> read_peft_config(const std::filesystem::path& folder) {
  const std::string where = (folder / kAdapterConfig).string();
  const Result<std::string> text = read_json_text(where);
  if (!text && text.error().code == ErrorCode::kNotFound) {
    return fail(ErrorCode::kNotFound, strf("the adapter folder has no {}", kAdapterConfig),
                folder.string(), "pass an adapter folder saved by PEFT or yeto");
  }
  YETO_TRY(text);
  try {
    const Json json = Json::parse(*text);
    YETO_TRY(check_kind(json, where));
    return config_of(json);
  } catch (const std::exception& problem) {  // of JSON and of patterns
    return fail(ErrorCode::kModel,
                strf("the adapter's configuration is invalid: {}", problem.what()), where);
  }
}

}  // namespace yeto::adapter
