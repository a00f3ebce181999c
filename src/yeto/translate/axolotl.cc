// SPDX-License-Identifier: Apache-2.0
// Axolotl 0.18.
#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/translate/trainers.h"

namespace yeto::translate {
namespace {

constexpr Gap kAxolotlRefusals[] = {
    {"qat use_onebitllms nvfp4_merge_aware", "quantization-aware training"},
    {"gptq", "GPTQ checkpoints; use the 16-bit model with load_in_4bit"},
    {"dsv4_fp4_grouped_mode", "NVFP4 checkpoints"},
    {"reward_model process_reward_model num_labels center_rewards_coefficient", "reward models"},
    {"reinit_weights", "training from random weights"},
    {"relora relora_steps jagged_restart_steps", "ReLoRA"},
    {"lisa_n_layers", "LISA"},
    {"peft", "LoftQ"},
    {"peft_init_lora_weights", "other initializations of LoRA", "true"},
    {"lora_rank_pattern lora_alpha_pattern", "a rank or alpha for each layer"},
    {"peft_layers_to_transform", "layers by number; write lora_target_modules as a pattern", "[]"},
    {"peft_layer_replication peft_trainable_token_indices peft_ensure_weight_tying",
     "this option of PEFT"},
    {"embedding_lr embedding_lr_scale lr_groups", "several learning rates"},
    {"added_tokens_overrides",
     "renaming tokens in a config; save the model with the new tokenizer, and train that folder"},
    {"trainer_cls", "another trainer class"},
    {"diffusion", "diffusion language models"},
    {"llmcompressor", "training sparse models"},
    {"ebft", "energy-based fine-tuning"},
    {"use_pose s2_attention scaling_softmax", "this change of attention"},
    {"dataset_shard_num", "shards; use a slice in split"},
    {"processor_kwargs", "these settings of the image processor; use --image-max-pixels"},
    {"role_boundaries", "a loss mask between markers of your own"},
    {"batch_size", "this key beside gradient_accumulation_steps; remove one"},
    {"model_quantization_config", "this kind of checkpoint", "Mxfp4Config FineGrainedFP8Config"},
};

constexpr Gap kAxolotlDifferences[] = {
    {"tokenizer_use_mistral_common", "Yeto uses the model's tokenizer.json and Jinja template"},
    {"shuffle_merged_datasets", "a validation split is random, not the last rows", "true"},
    {"lr_quadratic_warmup", "the warmup is linear"},
    {"cosine_constant_lr_ratio", "the rate falls until the last step"},
    {"fix_untrained_tokens", "the embeddings of untrained tokens start as they are"},
    {"max_packed_sequence_len", "Axolotl no longer has this key, and only sample_packing packs"},
    {"loss_watchdog_threshold", "a high loss is reported, but does not stop the run"},
    {"adam_eps eta_min full_finetune base_model_ignore_patterns context_parapllel_size",
     "Axolotl's own examples have this key, but Axolotl does not read it, and neither does Yeto"},
};

constexpr Names kAxolotlNoEffect =
    // How the model is loaded.
    "model_type type_of_model cls_model_config tokenizer_type tokenizer_use_fast tokenizer_legacy "
    "tokenizer_save_jinja_files model_config_type dataset_shard_idx is_* hf_use_auth_token device "
    "device_map max_memory "
    "gpu_memory_limit "
    "experimental_skip_move_to_device model_quantization_config_kwargs qlora_sharded_model_loading "
    "lora_on_cpu lora_fan_in_fan_out peft_autocast_adapter_dtype embeddings_skip_upcast "
    "bfloat16 float16 fp32_norm* strict llama4_linearized_experts "
    // Kernels, memory and parallelism.
    "plugins flash_* flex_* sdp* xformers_attention eager_attention gemma4_hybrid_attn_impl "
    "large_head_attention fused_attn_kernel cut_cross_entropy chunked_cross_entropy* tiled_mlp* "
    "lora_mlp_kernel lora_qkv_kernel lora_o_kernel lora_embedding_kernel unsloth_* use_kernels "
    "use_scattermoe use_sonicmoe use_dsv4_kernels use_glm_dsa_kernels experts_implementation "
    "quantize_moe_experts dpo_use_liger_kernel dpo_padding_free selective_checkpointing "
    "layer_offloading gc_* deepcompile dp_* expert_parallel_* heads_k_stride ring_attn_func "
    "world_size use_ray resources_per_worker vllm pad_to_sequence_len batch_flattening "
    "sage_attention dpo_use_logits_to_keep torchdistx_path "
    // Preprocessing, logs and checkpoints.
    "dataset_prepared_path dataset_processes dataset_keep_in_memory skip_prepare_dataset "
    "push_dataset_to_hub shuffle_* sample_packing* multipack_real_batches evals_per_epoch "
    "saves_per_epoch auto_resume_from_checkpoints dynamic_checkpoint do_causal_lm_eval "
    "do_bench_eval bench_* generate_samples generation_* num_generation_samples use_tensorboard "
    "use_wandb use_mlflow mlflow_* hf_mlflow_log_artifacts use_comet comet_* use_trackio "
    "use_otel_metrics otel_* gradio_* lm_eval_* quantization merge_* "
    "num_dataset_shards_to_save preprocess_iterable total_num_tokens total_supervised_tokens "
    "axolotl_config_path dpo_generate_during_eval "
    // Settings of features that are off.
    "lora_target_linear peft_use_* bnb_config_kwargs gptq_* relora_* jagged_* lisa_* orpo_alpha "
    "simpo_gamma cpo_alpha rl_beta kto_* max_prompt_len pretrain_* streaming_* "
    "loss_watchdog_patience "
    "image_resize_algorithm cosine_min_lr_ratio freeze_mm_modules mean_resizing_embeddings "
    "train_on_inputs eot_tokens trl default_system_message pose_* scaling_softmax_* dion_* "
    "qgalore_* adam_beta3 adam_epsilon2 lr_div_factor peft_layers_pattern dpo_beta dpo_loss_* "
    "pretraining_sample_concatenation excess_length_strategy";

void check_plugins(Translation& job) {
  constexpr std::string_view kBuiltIn = "axolotl.integrations.";
  const Node& plugins = job.root().find("plugins");
  for (const std::string& name : job.items(plugins)) {
    if (!name.starts_with(kBuiltIn) ||
        !is_among("liger.* cut_cross_entropy.* kernels.* expert_parallel.* swanlab.* lm_eval.*",
                  name.substr(kBuiltIn.size()))) {
      job.refuse(plugins, strf("Yeto runs no plugins, and {} may change the training", name));
    }
  }
}

void translate_axolotl_model(Translation& job) {
  for (const Names key : {"base_model_config", "tokenizer_config"}) {
    if (const Node& node = job.take(key); node && node.text != job.take("base_model").text) {
      job.refuse(node, "Yeto takes all files from base_model; save them together in one folder");
    }
  }
  constexpr Gap kRouterLoss[] = {
      {"output_router_logits", "Yeto adds no load-balancing loss for experts"}};
  job.close(job.take("model_config overrides_of_model_config"), {"use_cache", {}, kRouterLoss});
  job.set("dtype", job.boolean(job.take("float32")) ? "fp32" : "");
  const Node& tokens = job.take("special_tokens");
  for (const Names name : {"bos_token", "eos_token"}) {
    if (const Node& token = tokens.take(name)) {
      job.set("special-token", strf("{}={}", name, job.text(token)), token);
    }
  }
  for (const Node* added : {&job.take("tokens"), &tokens.take("additional_special_tokens")}) {
    std::vector<std::string> names;
    for (const Node& token : added->children) {
      names.push_back(job.text(token));
    }
    translate_added_tokens(job, *added, names);
  }
  job.close(tokens, {"pad_token unk_token sep_token cls_token mask_token"});
  job.close(job.take("model_kwargs overrides_of_model_kwargs"),
            {"dtype torch_dtype attn_implementation use_cache device_map low_cpu_mem_usage"});
  if (const Node& size = job.take("image_size");
      size.is_on() && job.root().find("processor_type")) {
    const bool is_pair = size.children.size() == 2;
    const double pixels = job.number(is_pair ? size.children[0] : size, 1) *
                          job.number(is_pair ? size.children[1] : size, 1);
    job.set("image-max-pixels", strf("{:.0f}", pixels), size);
    job.differ(size, "images keep their proportions, and are only scaled down to as many pixels");
  }
}

void translate_axolotl_adapter(Translation& job, bool has_images) {
  if (job.boolean(job.take("load_in_4bit"))) {
    constexpr Gap kOtherTypes[] = {{"bnb_4bit_quant_type", "this type", "nf4"}};
    if (job.take("adapter").text != "qlora") {
      job.differ(job.take("load_in_4bit"),
                 "Yeto quantizes the base; Axolotl does so only with adapter: qlora");
    }
    const Node& options = job.take("bnb_config_kwargs");
    job.set("base-quantization", "nf4");
    job.set("nf4-double",
            job.boolean(options.take("bnb_4bit_use_double_quant"), true) ? "on" : "off");
    job.close(options, {"bnb_4bit_compute_dtype bnb_4bit_quant_storage llm_int8_has_fp16_weight",
                        kOtherTypes});
  }
  if (const Node& parent = job.take("lora_model_dir"); parent.is_on()) {
    job.set("branch-from", job.text(parent), parent);
    return;
  }
  if (!job.root().find("lora_r") || !job.root().find("lora_alpha")) {
    job.refuse(job.take("adapter"), "lora_r or lora_alpha is missing; set both");
  }
  job.rename({{"lora_r", "lora-r"}, {"lora_alpha", "lora-alpha"}});
  translate_axolotl_targets(job, has_images);
}

void translate_axolotl_tuning(Translation& job) {
  const bool has_images = job.take("processor_type").is_on();
  const Node& adapter = job.take("adapter");
  job.set("tuning", adapter.is_on() ? job.choose(adapter, "lora qlora=lora", "") : "full");
  const Node& unfrozen = job.take("unfrozen_parameters");
  std::string patterns = joined_by(job.items(unfrozen), " ");
  std::erase_if(patterns, [](char c) { return c == '^' || c == '.' || c == '*'; });
  const bool is_language_model = patterns == "modellanguage_model lm_head" ||
                                 patterns == "modellanguage_model lm_head embed_tokens";
  if (unfrozen.is_on() && !is_language_model) {
    job.refuse(unfrozen, "Yeto does not support tuning only some layers in full");
  } else if (unfrozen.is_on() && adapter.is_on()) {
    job.differ(unfrozen,
               "the language model's adapter is trained; in Axolotl these patterns match no name "
               "of an adapter");
  }
  if (job.value("tuning") == "lora") {
    translate_axolotl_adapter(job, has_images && !unfrozen.is_on());
    return;
  }
  constexpr Gap kAdapterOnly[] = {{"load_in_4bit lora_model_dir", "this without an adapter"}};
  job.classify(job.root(), {"", kAdapterOnly});
  if (has_images && !unfrozen.is_on() && !job.boolean(job.take("freeze_mm_modules"))) {
    job.set("train-vision", "all");
  }
}

void translate_axolotl_loss(Translation& job, const std::string& mode) {
  const std::string method = job.take("rl").text;
  const Node& usual = take_axolotl_beta(job);
  const Node& beta = usual || method != "orpo" ? usual : job.take("orpo_alpha");
  job.set("beta", job.text(beta, "0.1"), beta);
  job.close(job.take("trl"), {"*"});  // Its other keys are for GRPO.
  if (method == "simpo") {
    translate_simpo(job);
    return;
  }
  if (mode == "kto") {
    job.rename({{"kto_desirable_weight", "desirable-weight"},
                {"kto_undesirable_weight", "undesirable-weight"}});
    return;
  }
  const Node& types = job.take("dpo_loss_type");
  translate_dpo_losses(job, method == "dpo" ? job.items(types) : split(method, ' '), types,
                       job.take("dpo_loss_weights"));
}

}  // namespace

const Node& take_axolotl_beta(const Translation& job) {
  const Node& trl = job.take("trl");
  return trl.find("beta") ? trl.take("beta") : job.take("rl_beta dpo_beta");
}

void translate_axolotl(Translation& job) {
  const Node& rl = job.take("rl");
  const std::string mode =
      rl.is_on() ? job.choose(rl, "dpo ipo=dpo simpo=dpo orpo=dpo kto grpo=rl", "") : "sft";
  if (mode.empty()) {
    return;
  }
  job.set("training-mode", mode);
  const bool packs = mode == "sft" && (job.boolean(job.take("sample_packing")) ||
                                       job.root().find("pretraining_dataset").is_on());
  const double batch = translate_training(job, {"axolotl", 1, "1", "cosine", ""}, packs);
  job.classify(job.root(),
               {job.number(job.root().find("batch_size"), 0) == batch ? "batch_size" : ""});
  if (job.value("inner-lr").empty()) {
    job.refuse(job.root(), "learning_rate is missing; set it");
  }
  job.set("output", job.text(job.take("output_dir"), "./model-out"));
  check_plugins(job);
  translate_axolotl_model(job);
  translate_axolotl_tuning(job);
  if (mode == "rl") {
    translate_axolotl_grpo(job, batch);
  } else {
    job.rename({{"sequence_len", "seq-len", "512"}});
    job.set("overlong", job.choose(job.take("excess_length_strategy"),
                                   "drop truncate=right raise=error", "drop"));
  }
  if (mode == "dpo" || mode == "kto") {
    translate_axolotl_loss(job, mode);
  }
  job.set("dedup", job.boolean(job.take("dataset_exact_deduplication")) ? "row" : "");
  translate_validation_size(job, job.take("val_set_size"));
  translate_axolotl_datasets(job);
  close_training(job, {kAxolotlNoEffect, kAxolotlRefusals, kAxolotlDifferences});
}

}  // namespace yeto::translate
