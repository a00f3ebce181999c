// SPDX-License-Identifier: Apache-2.0
// The keys of TRL's GRPOConfig, in the files of TRL, open-r1 and Axolotl.
#include <algorithm>
#include <cmath>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/model/model_shape.h"
#include "yeto/translate/trainers.h"

namespace yeto::translate {
namespace {

// The defaults of one release of TRL, from the history of trl/trainer/grpo_config.py.
struct Release {
  std::string_view name;
  Names last_keys;  // No later release of this table reads them.
  Names new_keys;   // No earlier one does.
  std::string_view beta = "0";
  std::string_view temperature = "1";
  std::string_view top_k = "0";
  std::string_view loss_type = "dapo";
  std::string_view completion_length = "256";
  bool corrects_kl_bias = false;
};

constexpr Release kReleases[] = {
    {.name = "0.15",
     .last_keys = "vllm_device vllm_dtype vllm_max_model_len vllm_enable_prefix_caching",
     .new_keys = "",
     .beta = "0.04",
     .temperature = "0.9",
     .loss_type = "grpo"},
    {.name = "0.17",
     .last_keys = "",
     .new_keys = "num_iterations epsilon epsilon_high top_p top_k min_p repetition_penalty "
                 "scale_rewards loss_type mask_truncated_completions use_liger_loss "
                 "shuffle_dataset vllm_server_host vllm_server_port vllm_server_timeout",
     .beta = "0.04",
     .temperature = "0.9",
     .top_k = "50",
     .loss_type = "bnpo"},
    {.name = "0.18",
     .last_keys = "",
     .new_keys = "vllm_mode vllm_tensor_parallel_size generation_batch_size steps_per_generation "
                 "delta",
     .beta = "0.04",
     .loss_type = "bnpo"},
    {.name = "0.25",
     .last_keys = "max_prompt_length torch_dtype use_liger_loss wandb_log_unique_prompts "
                  "vllm_guided_decoding_regex",
     .new_keys = "vllm_server_base_url generation_kwargs top_entropy_quantile "
                 "importance_sampling_level vllm_enable_sleep_mode dtype chat_template_kwargs "
                 "vllm_importance_sampling_correction vllm_importance_sampling_cap"},
    {.name = "1.20",
     .last_keys = "",
     .new_keys = "vllm_max_model_length vllm_importance_sampling_mode num_generations_eval "
                 "log_unique_prompts use_bias_correction_kl multi_objective_aggregation",
     .completion_length = "512",
     .corrects_kl_bias = true},
};
constexpr const Release* kOpenR1Release = &kReleases[2];  // The one that its setup.py pins.
constexpr const Release* kLatestRelease = std::end(kReleases) - 1;
constexpr Release kTrlOfAxolotl = {.name = "1.8", .last_keys = "", .new_keys = ""};

constexpr double kUnlimitedCompletionTokens = 4096;

constexpr Gap kGrpoRefusals[] = {
    {"shuffle_dataset", "prompts in the order of the file", "true"},
    {"reward_model_name_or_path", "reward models; wrap it in a --reward-function"},
    {"min_p generation_kwargs vllm_structured_outputs_regex vllm_guided_decoding_regex",
     "this way of sampling"},
    {"repetition_penalty top_entropy_quantile reroll_start_fraction", "another value than 1",
     "1 1.0"},
    {"multi_objective_aggregation", "normalizing each reward by itself", "sum_then_normalize"},
    {"sync_ref_model off_policy_mask_threshold use_adaptive_entropy replay_buffer_size "
     "rollout_func token_entropy_percentile_threshold",
     "this variant of GRPO"},
};

constexpr Gap kGrpoDifferences[] = {
    {"async_prefetch",
     "each step trains on responses of the current policy; --rl-max-policy-age 1 generates ahead"},
    {"vllm_config", "this key of a custom script is not read, nor any sampling settings in it"},
};

constexpr Names kGrpoNoEffect =
    // Engines, kernels and logs.
    "use_vllm vllm_* use_transformers_* transformers_continuous_batching_config "
    "cache_implementation ds3_gather_for_generation use_liger_loss cast_lm_head_to_fp32 log_* "
    "num_completions_to_print num_generations_eval "
    // Settings of features that are off.
    "ref_model_* sapo_* vespo_* entropy_coef_* entropy_target max_tool_calling_iterations "
    // GRPO does not read these keys of SFT.
    "max_length max_seq_length "
    // Axolotl's.
    "reward_num_workers use_data_producer prefetch_depth streaming_* replay_recompute_logps "
    "reroll_max_groups skip_zero_advantage_batches "
    // open-r1's services for code, and a key of its examples that it never read.
    "code_provider ioi_provider e2b_router_url morph_router_url parallel_code_exec_per_proc "
    "code_eval_* dataset_configs";

void note_release(Translation& job, const Node& map, const Release& release,
                  std::string_view reason) {
  std::vector<std::string> defaults;
  for (const auto& [key, value] : {std::pair{"beta", &Release::beta},
                                   {"temperature", &Release::temperature},
                                   {"top_k", &Release::top_k},
                                   {"loss_type", &Release::loss_type},
                                   {"max_completion_length", &Release::completion_length}}) {
    if (!map.find(key) && !map.has_null(key) && release.*value != kLatestRelease->*value) {
      defaults.push_back(strf("{} {}", key, release.*value));
    }
  }
  job.note(strf("{}, so the file gets the defaults of TRL {}{}{}", reason, release.name,
                defaults.empty() ? "" : ": ", joined_by(defaults, ", ")));
}

// The newest release that reads all keys of the file. If none does, the newest key decides.
const Release& release_of(Translation& job, const Node& map, bool is_open_r1) {
  const Release* const dated = std::ranges::find_if(
      kReleases, [&](const Release& one) { return static_cast<bool>(map.find(one.last_keys)); });
  const bool is_pinned = is_open_r1 && dated > kOpenR1Release;
  const Release* release = is_pinned ? kOpenR1Release : std::min(dated, kLatestRelease);
  for (const Release& later : kReleases) {
    release = map.find(later.new_keys) ? std::max(release, &later) : release;
  }
  if (release == kLatestRelease) {
    return *release;
  }
  note_release(job, map, *release,
               is_pinned
                   ? "its keys are those of open-r1"
                   : strf("later versions of TRL do not read {}", map.find(dated->last_keys).key));
  if (release > kOpenR1Release && !map.find(release->new_keys) && !map.find("beta") &&
      !job.given().given("rl-kl-coef")) {
    job.differ({},
               "there is no KL penalty; if the file was written for TRL 0.18 or older, where beta "
               "defaulted to 0.04, set beta or pass --rl-kl-coef 0.04");
  }
  return *release;
}

void translate_lengths(Translation& job, const Node& map, const Release& release) {
  const Node& prompt = map.take("max_prompt_length");
  job.set("rollout-max-prompt-len", job.text(prompt), prompt);
  if (prompt && !job.given().given("overlong")) {
    job.set("overlong", "drop");
    job.differ(prompt, "longer prompts are skipped and counted, while TRL cuts off their start");
  }
  const Rename completion[] = {
      {"max_completion_length", "rollout-max-response-len", release.completion_length}};
  job.rename(map, completion);
  if (!map.has_null("max_completion_length") || job.given().given("rollout-max-response-len")) {
    return;
  }
  const Result<model::ModelShape> shape =
      model::describe(job.read_file(job.value("model") + "/config.json").value_or(""));
  const double context = shape && shape->positions > 0 ? shape->positions : HUGE_VAL;
  job.set("rollout-max-response-len",
          strf("{:.0f}", std::min(kUnlimitedCompletionTokens, context / 2)));
  job.differ({}, strf("max_completion_length is null, but Yeto needs a limit and uses {} tokens; "
                      "pass --max-completion-length for another one",
                      job.value("rollout-max-response-len")));
}

void translate_sampling(Translation& job, const Node& map, const Release& release) {
  const Rename renames[] = {{"num_generations", "n-samples-per-prompt", "8"},
                            {"temperature", "rollout-temperature", release.temperature},
                            {"top_p", "rollout-top-p"}};
  job.rename(map, renames);
  const Node& top_k = map.take("top_k");
  if (job.number(top_k, 1) > 0 && !map.has_null("top_k") && (top_k || release.top_k != "0")) {
    job.set("rollout-top-k", job.text(top_k, release.top_k), top_k);
  }
  job.set("rl-max-policy-age", "0");
  job.set("rl-prompt-sampling", "uniform");
  translate_template_args(job, map.take("chat_template_kwargs"));
}

double steps_per_round(const Translation& job) {
  return number_of(job.value("rl-mini-batches")).value_or(1) *
         number_of(job.value("rl-update-epochs")).value_or(1);
}

// The responses that TRL generates at once, which make one round.
double round_responses(Translation& job, const Node& map, double step_responses) {
  const double passes = job.number(job.root().find("gradient_accumulation_steps"), 1);
  const Node& size = map.take("generation_batch_size");
  const Node& steps = map.take("steps_per_generation");
  const double generated = job.number(size, step_responses / passes * job.number(steps, passes));
  if (std::fmod(std::max(generated, step_responses), std::min(generated, step_responses)) != 0) {
    job.differ(
        size ? size : steps,
        strf("{} responses are no whole number of steps of {}, so the steps get another size",
             generated, step_responses));
  }
  // The batches that TRL generates within one step all come from the same weights.
  const double responses = std::max(generated, step_responses);
  if (const double count = std::round(responses / step_responses); count > 1) {
    job.set("rl-mini-batches", strf("{:.0f}", count), size ? size : steps);
  }
  return responses;
}

void translate_batch(Translation& job, const Node& map, double step_responses) {
  const double responses = round_responses(job, map, step_responses);
  const double group = number_of(job.value("n-samples-per-prompt")).value_or(1);
  const double prompts = std::max(1.0, std::round(responses / group));
  job.set("rollout-batch-size", strf("{:.15g}", prompts));
  if (prompts * group != responses && !job.given().given("rollout-batch-size")) {
    job.differ(map.find("num_generations"),
               strf("the batch of {} is not a multiple of {}, so the file must be for another "
                    "number of devices. It becomes {}; --rollout-batch-size sets another number "
                    "of prompts",
                    responses, group, prompts * group));
  }
  if (const Node& iterations = map.take("num_iterations"); job.number(iterations, 1) != 1) {
    job.set("rl-update-epochs", iterations.text, iterations);
  }
  for (const FlagName flag : {FlagName("total-steps"), FlagName("warmup-steps")}) {
    if (const double steps = number_of(job.value(flag)).value_or(0); steps > 0) {
      job.set(flag, strf("{:.15g}", rounds_of_steps(job, steps)));
    }
  }
  if (const double steps = steps_per_round(job); steps > 1) {
    job.note(
        strf("one RL round has {} optimizer steps with the same learning rate, and the file's "
             "numbers of steps are converted to rounds",
             steps));
  }
}

std::string aggregation_of(Translation& job, const Node& type, const std::string& name) {
  if (name != "bnpo") {
    return job.choose(type,
                      "dapo=token_mean grpo=sequence_mean bnpo dr_grpo=constant cispo=token_mean "
                      "luspo=sequence_sum",
                      name);
  }
  // It is the mean over the tokens of each micro-batch.
  if (job.number(job.root().find("micro_batch_size per_device_train_batch_size"), 8) == 1) {
    return "sequence_mean";
  }
  return "token_mean";
}

// The members of the algorithm spec for the policy loss and its clip range.
std::string policy_loss_of(Translation& job, const Node& map, bool is_cispo) {
  const Node& level = map.take("importance_sampling_level");
  const Node& high = map.take("epsilon_high");
  const double low = job.number(map.take("epsilon"), 0.2);
  if (!is_cispo) {
    return strf(R"("loss":"{}","clip_low":{},"clip_high":{})",
                job.choose(level, "token=clipped sequence=gspo", "token"), low,
                job.number(high, low));
  }
  const double ratio_max = job.number(high, 5);
  if (ratio_max < 1) {
    job.refuse(high, "with cispo this is the largest ratio itself; give at least 1, such as 5");
  }
  return strf(R"("loss":"{}","clip_low":1,"clip_high":{})",
              job.choose(level, "token=cispo", "token"), ratio_max - 1);
}

// Further members, for TRL's KL penalty. Its k3 times the ratio has the gradient of k2 wherever
// the ratio is 1.
std::string kl_penalty_of(Translation& job, const Node& map, const Release& release) {
  if (!job.boolean(map.take("use_bias_correction_kl"), release.corrects_kl_bias)) {
    return R"(,"kl_clamp":0)";
  }
  return R"(,"kl_estimator":"k2")";
}

void translate_loss(Translation& job, const Node& map, const Release& release) {
  const Node& type = map.take("loss_type");
  const std::string name = job.text(type, release.loss_type);
  const std::string advantage = job.choose(
      map.take("scale_rewards"), "group=grpo true=grpo none=dr_grpo false=dr_grpo", "group");
  const std::string aggregation = aggregation_of(job, type, name);
  const std::string loss = policy_loss_of(job, map, name == "cispo");
  const std::string penalty = kl_penalty_of(job, map, release);
  job.set("rl-algorithm-spec",
          strf(R"({{"advantage":"{}","aggregation":"{}",{},"dual_clip":{},"entropy_coef":{},)"
               R"("mask_truncated":{}{}}})",
               advantage, aggregation, loss, job.number(map.take("delta"), 0),
               job.number(map.take("entropy_coef"), 0),
               job.boolean(map.take("mask_truncated_completions")), penalty));
}

// open-r1 makes each prompt the user's message, and removes a column `messages`. Without the key
// it reads the column `prompt`, and before April 2025 `problem`. Yeto finds either.
void translate_prompts(Translation& job, bool is_open_r1) {
  const Node& system = job.take("system_prompt");
  job.set("system-prompt", job.text(system), system);
  const Node& column = job.take("dataset_prompt_column");
  if (!is_open_r1 && !column) {
    job.set("prompt-format", "text");  // TRL gives a string no template.
    return;
  }
  job.set("rl-prompt-format", "chat");
  if (job.value("system-prompt").empty() && job.root().find("dataset_configs vllm_device")) {
    job.differ({},
               "the prompts get no system message; until 18 February 2025 open-r1's script added "
               "one that asks for the tags, which you can pass as --system-prompt");
  }
  std::vector<std::string> mappings = job.given().list("data-columns");
  if (std::ranges::none_of(mappings, [](const auto& one) {
        return one.find("prompt=") != one.npos || one.find("messages") != one.npos;
      })) {
    mappings.push_back(column ? "prompt=" + job.text(column) : "ignore=messages");
    job.replace("data-columns", mappings);
  }
}

void translate_config(Translation& job, const Node& map, const Release& release,
                      double step_responses) {
  const Node& beta = &map == &job.root() ? map.take("beta") : take_axolotl_beta(job);
  job.set("rl-kl-coef", job.text(beta, release.beta), beta);
  translate_sampling(job, map, release);
  translate_lengths(job, map, release);
  translate_batch(job, map, step_responses);
  translate_loss(job, map, release);
  if (number_of(job.value("rl-kl-coef")) == 0) {  // Then there is no reference model.
    job.classify(map, {"sync_ref_model"});
  }
  job.classify(map, {kGrpoNoEffect, kGrpoRefusals, kGrpoDifferences});
}

}  // namespace

double rounds_of_steps(const Translation& job, double steps) {
  return steps >= 1 ? std::ceil(steps / steps_per_round(job)) : steps;
}

void translate_trl_grpo(Translation& job, double step_responses) {
  const Node& root = job.root();
  const bool is_open_r1 = is_open_r1_file(job);
  translate_rewards(job, root, is_open_r1);
  translate_prompts(job, is_open_r1);
  translate_config(job, root, release_of(job, root, is_open_r1), step_responses);
}

void translate_axolotl_grpo(Translation& job, double step_responses) {
  const Node& map = job.take("trl");
  job.rename({{"sequence_len", "rollout-max-prompt-len", "512"}});
  translate_rewards(job, map, false);
  const bool is_dated = static_cast<bool>(map.find(kReleases[0].last_keys));
  translate_config(job, map, is_dated ? release_of(job, map, false) : kTrlOfAxolotl,
                   step_responses);
  job.close(map);
}

}  // namespace yeto::translate
