// SPDX-License-Identifier: Apache-2.0
#include "yeto/model/families.h"

#include <algorithm>
#include <iterator>

#include "yeto/base/words.h"

namespace yeto::model {
namespace {

struct Family {
  std::string_view types;  // Values of model_type, separated by spaces.
  unsigned traits = 0;
};

// A family without any of these traits needs no row.
constexpr Family kFamilies[] = {
    {"llama mistral qwen2 qwen3", kLiger | kEngineLora},
    {"deepseek_v2 deepseek_v3 gemma gemma3_text gemma4_text glm4 granite ministral mixtral",
     kLiger},
    {"olmo2 olmo3 smollm3 qwen3_next qwen3_5_text qwen3_5_moe_text qwen3_vl_text", kLiger},
    {"qwen2_vl qwen2_vl_text qwen2_5_vl qwen2_5_vl_text", kLiger},
    {"llama4_text qwen3_vl_moe_text", kLiger | kAlwaysFused},
    {"gemma2", kLiger | kBlockedScores | kEngineLora},
    {"qwen3_moe", kLiger | kVllmLora},
    {"qwen3_5 qwen3_5_moe", kVllmLora | kSglangImages},
    {"qwen3_vl qwen3_vl_moe", kSglangImages},
    {"llava mistral3", kNoVllmImages},
    {"gpt_oss", kBlockedScores | kClampedGate | kAlwaysFused},
    {"deepseek_v4 glm_moe_dsa", kBlockedScores},
    {"nemotron_h", kSinglePartBlock},
    {"phi3", kLiger | kJoinedValues},
    {"gpt_neox", kJoinedValues},
    {"gpt2", kTransposed | kPositionTable},
    {"decision_transformer imagegpt openai-gpt", kTransposed},
    {"biogpt codegen gpt_bigcode gpt_neo gptj mpt opt", kPositionTable},
};

}  // namespace

std::vector<std::string> families_with(Trait trait) {
  std::vector<std::string> out;
  for (const Family& family : kFamilies) {
    if ((family.traits & trait) != 0) {
      std::ranges::copy(split(family.types, ' '), std::back_inserter(out));
    }
  }
  return out;
}

bool has_trait(std::string_view model_type, Trait trait) {
  return std::ranges::count(families_with(trait), model_type) > 0;
}

}  // namespace yeto::model
