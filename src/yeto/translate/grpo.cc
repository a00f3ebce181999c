// SPDX-License-Identifier: Apache-2.0
// The keys of TRL's GRPOConfig, in the files of TRL and of Axolotl.
#include <cmath>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/translate/trainers.h"

namespace yeto::translate {
namespace {

constexpr Rename kGrpoRenames[] = {
    {"num_generations", "n-samples-per-prompt", "8"},
    {"max_completion_length", "rollout-max-response-len", "512"},
    {"max_prompt_length", "rollout-max-prompt-len"},
    {"temperature", "rollout-temperature", "1"},
    {"top_p", "rollout-top-p"},
    {"top_k", "rollout-top-k"},
    {"beta", "rl-kl-coef", "0"},
};

constexpr Gap kGrpoRefusals[] = {
    {"shuffle_dataset", "prompts in the order of the file", "true"},
    {"reward_model_name_or_path", "reward models; wrap it in a --reward-function"},
    {"num_iterations", "this key; remove it, and pass --rl-update-epochs", "1"},
    {"generation_batch_size steps_per_generation",
     "this key; remove it, and pass --rollout-batch-size and --rl-mini-batches"},
    {"min_p generation_kwargs vllm_structured_outputs_regex vllm_guided_decoding_regex",
     "this way of sampling"},
    {"repetition_penalty top_entropy_quantile", "another value than 1", "1 1.0"},
    {"multi_objective_aggregation", "normalizing each reward by itself", "sum_then_normalize"},
    {"sync_ref_model off_policy_mask_threshold use_adaptive_entropy replay_buffer_size "
     "rollout_func",
     "this variant of GRPO"},
};

}  // namespace

void translate_grpo(Translation& job, const Node& map, double step_responses) {
  job.rename(map, kGrpoRenames);
  const double responses = number_of(job.value("n-samples-per-prompt")).value_or(1);
  if (std::fmod(step_responses, responses) == 0) {
    job.set("rollout-batch-size", strf("{:.15g}", step_responses / responses));
  } else if (!job.given().given("rollout-batch-size")) {
    job.refuse(map.find("num_generations"),
               strf("the batch of {} is not a multiple of {} responses; pass --gpu with as many "
                    "devices as the file is for, or --rollout-batch-size",
                    step_responses, responses));
  }
  job.set("rl-max-policy-age", "0");
  job.set("rl-prompt-sampling", "uniform");
  const double clip = job.number(map.take("epsilon"), 0.2);
  job.set("rl-algorithm-spec",
          strf(R"({{"advantage":"{}","loss":"{}","aggregation":"{}","clip_low":{},"clip_high":{},)"
               R"("dual_clip":{},"entropy_coef":{},"mask_truncated":{}}})",
               job.choose(map.take("scale_rewards"),
                          "group=grpo true=grpo none=dr_grpo false=dr_grpo", "group"),
               job.choose(map.take("importance_sampling_level"), "token=clipped sequence=gspo",
                          "token"),
               job.choose(map.take("loss_type"),
                          "dapo=token_mean grpo=sequence_mean dr_grpo=constant", "dapo"),
               clip, job.number(map.take("epsilon_high"), clip), job.number(map.take("delta"), 0),
               job.number(map.take("entropy_coef"), 0),
               job.boolean(map.take("mask_truncated_completions"))));
  const Node& rewards = map.take("reward_funcs");
  for (const std::string& name : job.items(rewards)) {
    if (name == "accuracy_reward") {
      job.set("reward-function", "math:solution");
    } else if (!job.given().given("reward-function")) {
      job.refuse(rewards, strf("the reward {} runs only if you ask; pass each reward as "
                               "--reward-function MODULE:NAME",
                               name));
    }
  }
  job.set("reward-weights", joined_by(job.items(map.take("reward_weights")), ","));
  translate_template_args(job, map.take("chat_template_kwargs"));
  job.differ({},
             "GRPO has no dropout here, each step gets the rate of its middle, and a step without "
             "reward variance is skipped");
  job.classify(
      map, {"use_vllm vllm_* log_* num_completions_to_print num_generations_eval use_liger_loss "
            "ds3_gather_for_generation reward_num_workers",
            kGrpoRefusals});
}

void translate_axolotl_grpo(Translation& job, double batch) {
  job.rename({{"sequence_len", "rollout-max-prompt-len", "512"}});
  translate_grpo(job, job.take("trl"), batch);
  const Node& beta = take_axolotl_beta(job);
  job.set("rl-kl-coef", job.text(beta), beta);
  job.close(job.take("trl"));
}

}  // namespace yeto::translate
