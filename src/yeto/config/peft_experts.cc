// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/peft_experts.h"

#include "yeto/base/words.h"

namespace yeto::config {
namespace {

// The families in which PEFT 0.21 takes the former names of the experts' layers for their fused
// weights. tests/configs/test_lora_targets.py compares these lists with PEFT's.
constexpr std::string_view kNumberedLayers = "mixtral minimax minimax_m2";
constexpr std::string_view kOnlyExperts =
    "flex_olmo mellum olmoe qwen3_moe qwen3_omni_moe qwen3_omni_moe_text qwen3_omni_moe_thinker";
constexpr std::string_view kWithSharedMlp =
    "afmoe beam cohere2_moe deepseek_v2 deepseek_v3 deepseek_v32 dots1 ernie4_5_moe exaone_moe "
    "glm4_moe glm4_moe_lite glm4v_moe glm_moe_dsa hunyuan_v1_moe longcat_flash qwen3_next "
    "sarvam_mla solar_open";

}  // namespace

bool leaves_experts_to_peft(const FlagValues& flags) {
  return is_among("peft axolotl axolotl-mlp", flags.text("lora-expert-r", "auto"));
}

PeftExperts peft_experts(const FlagValues& flags, const Facts& model) {
  const auto found = model.find("model.model_type");
  if (found == model.end() || !leaves_experts_to_peft(flags) || expert_rank(flags) == 0) {
    return {};
  }
  const std::string& family = found->second;
  const bool is_numbered = is_among(kNumberedLayers, family);
  const bool has_mlp = is_among(kWithSharedMlp, family);
  if (!is_numbered && !has_mlp && !is_among(kOnlyExperts, family)) {
    return {};
  }
  const std::string choice = flags.text("lora-expert-r");
  const std::string targets = value_or_default(flags, "lora-targets");
  const bool is_all = is_among("auto all-linear", targets);
  if (targets.starts_with("re:") || (is_all && choice == "peft")) {
    return {.experts = true, .routers = true};
  }
  if (is_all) {
    return {.experts = choice == "axolotl" ? has_mlp : !is_numbered};
  }
  PeftExperts out;
  for (const std::string& path : split(targets, ',')) {
    const std::string name = path.substr(path.rfind('.') + 1);
    out.experts |= is_among(is_numbered ? "w1 w2 w3" : "gate_proj up_proj down_proj", name) ||
                   path.starts_with("experts.");
    out.routers |= name == "gate";
  }
  return out;
}

}  // namespace yeto::config
