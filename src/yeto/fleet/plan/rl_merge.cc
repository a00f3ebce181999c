// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/rl_merge.h"

#include <algorithm>

#include "yeto/model/families.h"

namespace yeto::fleet {
namespace {

constexpr double kMergeCpuSecondsPerWeight = 8e-9;  // Measured on a Xeon of 2 GHz.
constexpr double kMergeThreadsMax = 8;              // As in apps/yeto/merge.cc.

// The weights of the layers that have an adapter.
double adapted_weights(const ModelShape& shape, const TrainShape& train) {
  if (!shape.is_known() || train.expert_r > 0) {
    return train.expert_r > 0 ? shape.parameters : shape.active;
  }
  double per_layer = 0;
  for (const model::Linear& linear : shape.linears) {
    if (linear.has_adapter(train.attention_only)) {
      per_layer += linear.share * linear.in * linear.out;
    }
  }
  return per_layer * shape.layers;
}

}  // namespace

bool serves_adapter(std::string_view engine, const FlagValues& flags, const config::Facts& model) {
  if (!config::broken_rules("plain-lora", flags, model).empty()) {
    return false;
  }
  const auto type = model.find("model.model_type");
  if (engine == "hf" || type == model.end()) {  // No merge is assumed for an unknown model.
    return true;
  }
  const bool is_vllm = engine == "vllm";
  const bool knows_family = model::has_trait(type->second, model::kEngineLora) ||
                            (is_vllm && model::has_trait(type->second, model::kVllmLora));
  return knows_family &&
         config::broken_rules(is_vllm ? "lora-lists" : "lora-presets", flags, model).empty();
}

double merge_seconds(const Job& job, const Island& island) {
  const double threads = std::clamp(island.pace.cores, 1.0, kMergeThreadsMax);
  return kMergeCpuSecondsPerWeight * adapted_weights(job.model, job.train) / threads;
}

}  // namespace yeto::fleet
