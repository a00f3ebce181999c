// SPDX-License-Identifier: Apache-2.0
// What all three trainers take from Transformers and PEFT.
#include <algorithm>
#include <cmath>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/chat_templates.h"
#include "yeto/config/rules.h"
#include "yeto/fleet/spec/backends.h"
#include "yeto/fleet/spec/gpu.h"
#include "yeto/translate/trainers.h"

namespace yeto::translate {
namespace {

constexpr Rename kSharedRenames[] = {
    {"base_model model_name_or_path tokenizer_name_or_path", "model"},
    {"output_dir", "output"},
    {"seed", "seed", "42"},
    {"weight_decay", "weight-decay", "0"},
    {"full_determinism", "deterministic"},
};

constexpr Gap kSharedRefusals[] = {
    {"label_smoothing_factor label_smoothing dpo_label_smoothing", "label smoothing"},
    {"loraplus_lr_ratio", "LoRA+"},
    {"optim_args", "further arguments of the optimizer"},
    {"rope_scaling", "changing the model's RoPE; edit config.json in a copy of the model"},
    {"resume_from_checkpoint",
     "another trainer's optimizer state; remove it, and pass the checkpoint as --branch-from or "
     "--model"},
    {"tokenizer_name_or_path",
     "another tokenizer than the model's; save both in one folder, or remove it and pass its "
     "template as --chat-template"},
    {"do_predict", "prediction jobs; use yeto eval"},
    {"reference_free", "DPO without a reference model"},
    {"use_eaft use_eaft_loss use_dft_loss use_asft_loss", "this variant of the loss"},
    {"ld_alpha use_weighting dpo_use_weighting dpo_norm_loss", "this variant of DPO"},
    {"sync_ref_model", "a reference model that follows the policy"},
    {"curriculum_sampling disable_shuffling", "training rows in the order of the file"},
};

constexpr Gap kSharedDifferences[] = {
    {"load_in_8bit", "the base model is not quantized to 8 bits, and needs twice the memory"},
    {"streaming dataset_streaming", "the whole dataset is downloaded and shuffled first"},
    {"adafactor", "Yeto trains with AdamW in its place"},
    {"accelerate_config config_file parallelism_config",
     "it is not read, so the batch counts the devices of --gpu"},
    {"max_prompt_length", "only the length of a whole row is limited"},
    {"resize_vocab resize_token_embeddings_to_32x shrink_embeddings",
     "the embeddings keep their size"},
    {"fp8", "Yeto computes in 16 bits"},
    {"group_by_length", "batches are random, not grouped by length"},
    {"train_sampling_strategy", "batches are random", "random"},
    {"dataloader_drop_last", "the last, smaller batch of an epoch is trained too"},
    {"load_best_model_at_end",
     "the last version is delivered; yeto export --version best saves the best"},
    {"push_to_hub hub_model_id", "nothing is uploaded unless you pass --output hf://ORG/NAME"},
    {"router_aux_loss_coef moe_aux_loss_coef output_router_logits",
     "Yeto adds no load-balancing loss for experts"},
};

constexpr Names kContextParallelKeys = "context_parallel_size sequence_parallel_degree";

constexpr Names kSharedNoEffect =
    // Precision, memory and speed, which Yeto chooses for the device.
    "bf16* fp16* fp8_* tf32 dtype torch_dtype attn_implementation gradient_checkpointing* "
    "activation_checkpointing* activation_offloading torch_compile* torch_empty_cache_steps "
    "use_liger* liger_* use_cache low_cpu_mem_usage pad_to_multiple_of padding_free "
    "precompute_ref_* dataloader_* dataset_num_proc remove_unused_columns length_column_name "
    "ddp* fsdp* accelerator_config local_rank use_cpu no_cuda ray_* average_tokens_across_devices "
    "use_flash_attention_2 use_mps_device use_ipex xpu_backend half_precision_backend tpu_* "
    "torchdynamo jit_mode_eval sharded_ddp mp_parameters dispatch_batches split_batches "
    "auto_find_batch_size "
    // Logs, evaluations and checkpoints.
    "logging_* log_* disable_tqdm report_to run_name project debug skip_memory_metrics "
    "include_* wandb_* swanlab_* use_swanlab trackio_* profiler_* eval_* evaluation_strategy "
    "do_eval "
    "per_device_eval_batch_size prediction_loss_only batch_eval_metrics metric_for_best_model "
    "greater_is_better save_* overwrite_output_dir hub_* ignore_data_skip data_seed "
    "push_to_hub_* per_gpu_eval_batch_size use_legacy_prediction_loop past_index label_names "
    "enable_jit_checkpoint restore_callback_states_from_checkpoint "
    // Settings of features that are off, or that another key has replaced.
    "lora_r lora_alpha lora_dropout lora_target_modules lora_target_parameters "
    "lora_modules_to_save use_rslora use_dora loraplus_lr_embedding eaft_* num_epochs "
    "num_train_epochs warmup_ratio warmup_steps ref_model_mixup_alpha ref_model_sync_steps "
    "optim_target_modules rpo_alpha do_train";

struct Devices {
  double count = 0;
  bool allow_8bit_state = true;  // It needs CUDA, and an optimizer on the island.
  std::size_t islands = 0;
  bool use_torch = true;  // Yeto's own trainer with the PyTorch backend, on all islands.
};

Devices devices_of(const config::FlagValues& given) {
  Devices devices;
  devices.use_torch = config::value_or_default(given, "island-backend") == "torch" &&
                      is_among("auto native", config::value_or_default(given, "rl-backend"));
  const fleet::FleetParse parsed = fleet::parse_fleet(given.text("gpu"));
  for (const fleet::Slot& slot :
       parsed.errors.empty() ? parsed.fleet.slots : std::vector<fleet::Slot>{}) {
    const fleet::DeviceKind& kind = fleet::slot_device(slot);
    devices.count += slot.nodes * fleet::trainer_ranks(given, slot, kind);
    devices.allow_8bit_state = ++devices.islands == 1 && kind.name == "cuda";
    devices.use_torch &= fleet::backend_of(given, slot) == "torch";
  }
  if (!given.has("gpu") && !given.on("print-config")) {  // The planner may choose several islands.
    devices.allow_8bit_state = false;
  }
  return devices;
}

// With it, Accelerate divides one device's batch among all devices.
bool splits_batches(Translation& job) {
  const Node& written = job.root().find("accelerator_config");  // A map, JSON text or a path.
  Result<Node> options = written;
  if (!written.text.empty()) {
    options = written.text.starts_with('{') ? parse_document(written.text, written.place.file)
                                            : job.read_document(written.text);
  }
  if (!options) {
    job.refuse(job.take("accelerator_config"),
               "the file cannot be read, and may set the batch size; correct its path, or pass "
               "--ignore-key accelerator_config");
    return false;
  }
  const bool is_nested = job.boolean(options->find("split_batches"));
  if (!is_nested && !job.boolean(job.root().find("split_batches"))) {
    return false;
  }
  job.take(is_nested ? "accelerator_config" : "split_batches");
  return true;
}

// Without --gpu, the batch is needed before the fleet is known.
void check_device_count(Translation& job, const Devices& devices) {
  const bool has_batch =
      std::ranges::any_of(std::initializer_list<FlagName>{"batch-examples", "global-batch-size",
                                                          "batch-tokens", "rollout-batch-size"},
                          [&](FlagName flag) { return job.given().given(flag); });
  for (const Names key : {"fsdp", "fsdp_config", "deepspeed"}) {
    if (const Node& node = job.root().find(key); node.is_on() && devices.count == 0 && !has_batch) {
      job.differ(
          node,
          "the file seems to be for several devices, but the batch is that of one; pass --gpu "
          "with their number, or the whole batch as --batch-examples (--global-batch-size if "
          "the file packs)");
      return;
    }
  }
}

double step_batch(Translation& job, const TrainerDefaults& defaults, const Devices& devices) {
  double model_parts = 1;
  for (const Names key : std::initializer_list<Names>{
           kContextParallelKeys, "tensor_parallel_size tensor_model_parallel_size",
           "pipeline_model_parallel_size"}) {
    model_parts *= std::max(1.0, job.number(job.take(key), 1));
  }
  double replicas = devices.count / model_parts;  // Unless the file says how many it has.
  if (splits_batches(job)) {
    replicas = 1;
  } else if (const Node& named = job.take("num_processes world_size ray_num_workers")) {
    replicas = job.number(named, 1) / model_parts;
  } else if (job.root().find("dp_shard_size dp_replicate_size")) {
    replicas = job.number(job.take("dp_shard_size"), 1) *
               job.number(job.take("dp_replicate_size"), 1) *
               job.number(job.take("expert_parallel_size"), 1);
  } else {
    check_device_count(job, devices);
  }
  replicas = std::max(1.0, std::floor(replicas));
  const double each =
      job.number(job.take("micro_batch_size per_device_train_batch_size"), defaults.device_batch);
  double passes = job.number(job.take("gradient_accumulation_steps"), 1);
  if (defaults.conventions == "axolotl" && !job.root().find("gradient_accumulation_steps")) {
    passes = std::max(1.0, std::floor(job.number(job.take("batch_size"), 0) / std::max(1.0, each)));
  }
  job.note(strf("its batch is {} = {} per device × {} accumulation steps × {} {}",
                each * passes * replicas, each, passes, replicas,
                replicas == 1 ? "device" : "devices"));
  return each * passes * replicas;
}

// A key that is off leaves the choice to Yeto. Other backends have none of these techniques.
void translate_long_rows(Translation& job) {
  const Node& root = job.root();
  const Node& parts = root.find(kContextParallelKeys);
  if (job.number(parts, 1) > 1) {
    job.set("context-parallel", parts.text, parts);
  }
  if (root.find("tiled_mlp").is_on()) {
    job.set("tiled-mlp", "on", job.take("tiled_mlp"));
  }
  for (const Names key : {"activation_offloading", "use_unsloth_gc", "gradient_checkpointing"}) {
    const Node& node = root.find(key);
    const bool is_checkpointing = &node == &root.find("gradient_checkpointing");
    if (is_checkpointing ? is_among("offload* unsloth", node.text) : node.is_on()) {
      job.set("activation-offload", "on", job.take(key));
      return;
    }
  }
}

void translate_extras(Translation& job) {
  if (const Node& revision = job.take("revision_of_model model_revision");
      revision.text != "main" && !job.given().given("model")) {
    job.set("model-revision", job.text(revision), revision);
  }
  if (job.boolean(job.take("trust_remote_code")) && !job.given().on("trust-remote-code")) {
    job.note("trust_remote_code: code that comes with a model runs only with --trust-remote-code");
  }
  if (plain_name(job.root().find("resume_from_checkpoint").text) == "true") {
    job.differ(job.take("resume_from_checkpoint"),
               "the run starts at its first step; to continue from a checkpoint, pass it as "
               "--branch-from");
  }
  if (job.root().find("do_predict").is_on() && job.root().find("do_train").is_on()) {
    job.differ(job.take("do_predict"), "no predictions are written; use yeto eval on the result");
  }
  const std::vector<std::string> reports = job.items(job.root().find("report_to"));
  if (std::ranges::count(reports, "tensorboard") > 0) {
    job.set("tensorboard", "true", job.take("report_to"));
  } else if (job.root().find("use_tensorboard").is_on()) {
    job.set("tensorboard", "true", job.take("use_tensorboard"));
  }
  if (job.given().on("wandb")) {
    job.rename({{"wandb_project", "wandb-project"}, {"wandb_entity", "wandb-entity"}});
  } else if (job.root().find("wandb_project").is_on() || std::ranges::count(reports, "wandb") > 0) {
    job.note("to log to Weights & Biases, add --wandb");
  }
  if (const Node& patience = job.take("early_stopping_patience early_stopping_steps");
      patience.is_on()) {
    job.set("early-stop", "patience=" + patience.text, patience);
  }
}

}  // namespace

double translate_training(Translation& job, const TrainerDefaults& defaults, bool packs) {
  const bool is_rl = job.value("training-mode") == "rl";
  const Devices devices = devices_of(job.given());
  job.rename(job.root(), kSharedRenames);
  job.rename({{"learning_rate", "inner-lr", defaults.learning_rate}});
  const Node& steps = job.take("max_steps");
  if (const double count = job.number(steps, 0); count > 0) {
    job.set(is_rl ? FlagName("total-steps") : FlagName("local-steps"), strf("{:.0f}", count),
            steps);
  } else {
    job.rename({{"num_epochs num_train_epochs", "epochs", defaults.epochs}});
  }
  translate_optimization(job, defaults, devices.allow_8bit_state);
  translate_extras(job);
  if (devices.use_torch) {
    translate_long_rows(job);
  } else if (job.number(job.root().find(kContextParallelKeys), 1) > 1) {
    job.differ(job.root().find(kContextParallelKeys), "this backend does not split rows");
  }
  const double batch = step_batch(job, defaults, devices);
  if (is_rl) {
    return batch;
  }
  job.set("conventions", std::string(defaults.conventions));
  if (const Node& noise = job.take("neftune_noise_alpha noisy_embedding_alpha"); noise.is_on()) {
    job.set("neftune-noise-alpha", job.text(noise), noise);
  }
  job.set(packs ? FlagName("global-batch-size") : FlagName("batch-examples"),
          strf("{:.15g}", batch), job.root().find("micro_batch_size per_device_train_batch_size"));
  return batch;
}

void close_training(Translation& job, const KeyTable& table) {
  if (job.value("tuning") == "lora" && job.value("training-mode") != "rl") {
    job.set("freeze-stop-tokens", "true");
    // The syncer's optimizer may be too slow for a whole model, so full tuning keeps the choice.
    if (devices_of(job.given()).islands > 1 && !job.given().given("exchange")) {
      job.set("exchange", "gradients");
      job.note(
          "the islands exchange gradients, to train as one machine; on slow links, --exchange "
          "weights is faster");
    }
  }
  translate_versions(job);
  job.classify(job.root(), {"", table.refused, table.different});
  job.classify(job.root(), {kSharedNoEffect, kSharedRefusals, kSharedDifferences});
  job.close(job.root(), table);
}

void translate_dpo_losses(Translation& job, std::vector<std::string> types, const Node& from,
                          const Node& weights) {
  std::vector<std::string> shares = job.items(weights);
  if (const Node& alpha = job.take("rpo_alpha"); alpha.is_on()) {
    types.resize(std::max<std::size_t>(types.size(), 1), "sigmoid");
    shares.resize(types.size(), "1");
    types.emplace_back("sft");
    shares.push_back(job.text(alpha));
  }
  job.set("loss-type", joined_by(types, ","), from);
  job.set("loss-weights", joined_by(shares, ","), weights);
}

void translate_added_tokens(Translation& job, const Node& tokens,
                            const std::vector<std::string>& names) {
  for (const std::string& name : names) {
    job.set("special-token", "added_token=" + name, tokens);
  }
}

void translate_template_name(Translation& job, const Node& name) {
  if (!name || job.given().given("chat-template")) {
    return;
  }
  if (!config::is_template_name(job.text(name), job.value("conventions"))) {
    job.refuse(name, strf("Yeto has no template \"{}\"; pass --chat-template FILE, or remove the "
                          "key to use the model's own",
                          name.text));
  }
  job.set("chat-template", name.text, name);
}

void translate_template_args(Translation& job, const Node& map) {
  for (const Node& argument : map.children) {
    std::string value = job.text(map.take(argument.key), "null");
    if (is_among("true false yes no on off", plain_name(value)) ||
        (argument && argument.key == "enable_thinking" && !number_of(value))) {
      value = job.boolean(argument) ? "true" : "false";
    }
    job.set("template-arg", strf("{}={}", argument.key, value), argument);
  }
  job.close(map);
}

void translate_validation_size(Translation& job, const Node& size) {
  if (const double value = job.number(size, 0); value != 0) {
    job.set("val-seed", job.given().given("val-data") ? "" : job.value("seed"));
    job.set(value < 1 ? FlagName("val-fraction") : FlagName("val-rows"), strf("{:.15g}", value),
            size);
  }
}

}  // namespace yeto::translate
