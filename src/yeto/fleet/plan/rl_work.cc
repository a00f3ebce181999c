// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/rl_work.h"

namespace yeto::fleet {

FlagTexts layout_flags(const Layout& from, const Layout& to) {
  FlagTexts out;
  for (const auto& [flag, size] : {std::pair(FlagName("rl-rollout-gpus"), &Layout::rollout_gpus),
                                   {FlagName("rollout-num-gpus-per-engine"), &Layout::engine_gpus},
                                   {FlagName("tensor-parallel"), &Layout::tensor_parallel},
                                   {FlagName("pipeline-parallel"), &Layout::pipeline_parallel},
                                   {FlagName("expert-parallel"), &Layout::expert_parallel}}) {
    if (to.*size != from.*size) {
      out.push_back({flag, std::to_string(to.*size)});
    }
  }
  if (to.policy_age && to.policy_age != from.policy_age) {
    out.push_back({"rl-max-policy-age", std::to_string(*to.policy_age)});
  }
  if (to.native && !from.native) {
    out.push_back({"rl-backend", "native"});
  }
  if (to.fsdp && !from.fsdp) {
    out.push_back({"shard", "fsdp"});
  }
  return out;
}

}  // namespace yeto::fleet
