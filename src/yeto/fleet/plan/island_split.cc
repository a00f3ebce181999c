// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/island_split.h"

#include "yeto/base/words.h"
#include "yeto/fleet/plan/sft_layout.h"

namespace yeto::fleet {
namespace {

// The learner tries it at start-up. These families cannot be packed, or make their own masks.
bool can_split(const ModelShape& model) {
  return !model.family.starts_with("llama4") && !model.is_diffusion() &&
         model.family != "deepseek_v4" && model.family != "deepseek_v32" &&
         model.family != "glm_moe_dsa";
}

const Card& card_of(const Slot& slot) { return *catalogue().card(slot.gpu); }

}  // namespace

Savings savings_on(const Job& job, const Card& card) {
  return card.device == "cuda" || card.device == "npu" ? job.train.savings : Savings{};
}

GpuRates island_rates(const Job& job, const Slot& slot, const TrainShape& train) {
  GpuRates out = gpu_rates(card_of(slot), train, job.priors);
  out.link_bytes = collective_bytes_s(slot, card_of(slot), job.priors);
  if (job.rules.flags().text("fast-paths") == "off") {
    out.long_attention_flops = out.attention_flops;
  }
  return out;
}

std::optional<SplitPlan> split_rows(const Job& job, const Slot& slot, const TrainShape& train,
                                    const IslandStep& step, const PassLimits& limits) {
  const FlagValues& flags = job.rules.flags();
  SplitLimits split = {number_of(flags.text("context-parallel")).value_or(0),
                       train.cards / slot.nodes, gpu_link_bytes_s(card_of(slot), job.priors)};
  split.weighs_time = !job.rl;  // An RL trainer does not know how long its samples will be.
  const bool is_compiled = flags.on("torch-compile") && !train.sharded &&
                           job.model.linear_layers == 0 && !job.model.has_experts();
  if (is_compiled || !can_split(job.model)) {
    split.given = 1;
  }
  const bool is_uneven = !job.rl && step.max_tokens > kShortRowTokens * train.sequences;
  const auto fits_whole = [&] {
    TrainShape longest = train;
    longest.pass_tokens = step.max_tokens;
    return estimate_memory(job.model, fit_pass(job.model, longest, limits)).total_bytes() <=
           limits.usable_bytes;
  };
  if (train.cards == 1 ||
      (!is_uneven && (split.given == 1 || (split.given == 0 && fits_whole())))) {
    return std::nullopt;
  }
  return plan_split(job.model, train, step, limits, split, island_rates(job, slot, train));
}

LongRows long_rows_of(const ModelShape& model, const TrainShape& fullest,
                      const std::optional<SplitPlan>& split) {
  return {.gpus = split ? split->gpus : 1,
          .above_tokens = split ? split->above_tokens : 0,
          .is_tiled = fullest.savings.tiled,
          .offloaded_layers = offloaded_layers(model, fullest),
          .offloaded_bytes = offloaded_bytes(model, fullest),
          .weights = offloaded_weights(model, fullest)};
}

double slow_kernel_ratio(const Job& job, const Slot& slot, const TrainShape& pass) {
  GpuRates rates = island_rates(job, slot, pass);
  const double planned_s = pass_seconds(job.model, pass, rates);
  rates.long_attention_flops = rates.attention_flops;
  return pass_seconds(job.model, pass, rates) / planned_s;
}

}  // namespace yeto::fleet
