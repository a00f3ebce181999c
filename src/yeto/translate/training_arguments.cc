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
    {"neftune_noise_alpha noisy_embedding_alpha", "NEFTune"},
    {"label_smoothing_factor label_smoothing dpo_label_smoothing", "label smoothing"},
    {"loraplus_lr_ratio", "LoRA+"},
    {"optim_args optim_target_modules", "further arguments of the optimizer"},
    {"rope_scaling", "changing the model's RoPE; edit config.json in a copy of the model"},
    {"resume_from_checkpoint",
     "another trainer's optimizer state; remove it, and pass the checkpoint as --branch-from or "
     "--model"},
    {"tokenizer_name_or_path",
     "another tokenizer than the model's; save both in one folder, or remove it and pass its "
     "template as --chat-template"},
    {"do_predict", "prediction jobs; use yeto eval"},
    {"do_train", "jobs without training; use yeto eval", "true"},
    {"use_eaft use_eaft_loss use_dft_loss use_asft_loss", "this variant of the loss"},
    {"ld_alpha use_weighting dpo_use_weighting dpo_norm_loss", "this variant of DPO"},
    {"sync_ref_model", "a reference model that follows the policy"},
    {"curriculum_sampling disable_shuffling", "training rows in the order of the file"},
};

constexpr Gap kSharedDifferences[] = {
    {"load_in_8bit", "the base model is not quantized to 8 bits, and needs twice the memory"},
    {"streaming dataset_streaming", "the whole dataset is downloaded and shuffled first"},
    {"accelerate_config", "it is not read, so the batch counts the devices of --gpu"},
    {"max_prompt_length", "only the length of a whole row is limited"},
    {"resize_vocab resize_token_embeddings_to_32x shrink_embeddings",
     "the embeddings keep their size"},
    {"fp8", "Yeto computes in 16 bits"},
    {"group_by_length", "batches are random, not grouped by length"},
    {"train_sampling_strategy", "batches are random", "random"},
    {"dataloader_drop_last", "the last, smaller batch of an epoch is trained too"},
    {"auto_find_batch_size", "the batch keeps its size, and is split into passes that fit"},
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
    // Logs, evaluations and checkpoints.
    "logging_* log_* disable_tqdm report_to run_name project debug skip_memory_metrics "
    "include_* wandb_* swanlab_* use_swanlab trackio_* profiler_* eval_* evaluation_strategy "
    "do_eval "
    "per_device_eval_batch_size prediction_loss_only batch_eval_metrics metric_for_best_model "
    "greater_is_better save_* overwrite_output_dir hub_* ignore_data_skip data_seed "
    // Settings of features that are off, or that another key has replaced.
    "lora_r lora_alpha lora_dropout lora_target_modules lora_target_parameters "
    "lora_modules_to_save use_rslora use_dora loraplus_lr_embedding eaft_* num_epochs "
    "num_train_epochs warmup_ratio warmup_steps ref_model_mixup_alpha ref_model_sync_steps";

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

void translate_optimizer(Translation& job, const Devices& devices) {
  const Node& name = job.take("optimizer optim");
  const std::string kind = job.choose(
      name,
      "adamw_torch=32 adamw_torch_fused=32 adamw_hf=32 adamw_apex_fused=32 "
      "adamw_torch_npu_fused=32 "
      "paged_adamw_32bit=32 adamw_bnb_8bit=8 adamw_8bit=8 paged_adamw_8bit=8 adamw_torch_8bit=8 "
      "adamw_torch_4bit=4",
      "adamw_torch");
  const std::string bits = kind != "32" && devices.allow_8bit_state ? "8" : "32";
  job.set("optimizer", bits == "8" ? "adamw-8bit" : "adamw");
  if (bits != kind) {
    job.differ(name, strf("AdamW keeps its state in {} bits here, not in {}", bits, kind));
  }
  const Node& beta1 = job.take("adam_beta1");
  const Node& beta2 = job.take("adam_beta2");
  job.set("betas", strf("{},{}", job.number(beta1, 0.9), job.number(beta2, 0.999)),
          beta2 ? beta2 : beta1);
  if (const Node& epsilon = job.take("adam_epsilon"); job.number(epsilon, 1e-8) != 1e-8) {
    job.set("adam-epsilon", epsilon.text, epsilon);
  }
  const Node& norm = job.take("max_grad_norm");
  job.set("clip", job.number(norm, 1) > 0 ? job.text(norm, "1") : "1e9", norm);
}

void translate_warmup(Translation& job, bool is_axolotl) {
  const bool has_steps = is_axolotl || job.root().find("warmup_steps").is_on();
  const Node& node = job.take(has_steps ? "warmup_steps warmup_ratio" : "warmup_ratio");
  const double value = job.number(node, 0);
  if (!node && is_axolotl) {
    job.set("warmup", "3");
    job.set("warmup-steps", job.value("training-mode") == "rl" ? "" : "100");
  } else if (value == 0 || (node.key == "warmup_steps" && value >= 1)) {
    job.set("warmup-steps", strf("{:.0f}", value), node);
  } else {
    job.set("warmup", strf("{:.15g}%", 100 * value), node);
    if (is_axolotl && node.key == "warmup_steps") {
      job.differ(node, "the warmup may be one step shorter");
    } else if (is_axolotl && !job.value("local-steps").empty() &&
               job.number(job.root().find("num_epochs"), 1) != 1) {
      job.differ(node, "it refers to max_steps, or to one epoch if that is shorter");
    }
  }
}

void translate_schedule(Translation& job, const TrainerDefaults& defaults) {
  const Node& name = job.take("lr_scheduler lr_scheduler_type");
  const std::string schedule =
      job.choose(name,
                 "linear cosine cosine_with_min_lr=cosine cosine_with_restarts=cosine constant "
                 "constant_with_warmup=constant",
                 defaults.schedule);
  job.set("schedule", schedule);
  const Node& written = job.take("lr_scheduler_kwargs");  // A map, or JSON text.
  const Node arguments = parse_document(written.text, written.place.file).value_or(written);
  if (schedule == "linear") {
    job.set("min-lr-ratio", "0");
  } else if (schedule == "cosine") {
    double ratio = job.number(job.take("cosine_min_lr_ratio"), 0);
    ratio = job.number(arguments.take("min_lr_rate"), ratio);
    if (const Node& lowest = arguments.take("min_lr")) {
      ratio = job.number(lowest, 0) / number_of(job.value("inner-lr")).value_or(0);
    }
    job.set("min-lr-ratio", strf("{}", ratio), arguments);
  }
  job.close(arguments);
  if (name.text == "constant") {
    job.set("warmup-steps", "0");
  } else {
    translate_warmup(job, defaults.conventions == "axolotl");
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
  if (const Node& named = job.take("num_processes world_size ray_num_workers")) {
    replicas = job.number(named, 1) / model_parts;
  } else if (job.root().find("dp_shard_size dp_replicate_size")) {
    replicas = job.number(job.take("dp_shard_size"), 1) *
               job.number(job.take("dp_replicate_size"), 1) *
               job.number(job.take("expert_parallel_size"), 1);
  }
  replicas = std::max(1.0, std::floor(replicas));
  const double each =
      job.number(job.take("micro_batch_size per_device_train_batch_size"), defaults.device_batch);
  const double passes = job.number(job.take("gradient_accumulation_steps"), 1);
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

// DeepSpeed's own optimizer and schedule would replace those of the config.
void check_deepspeed(Translation& job) {
  const Node& node = job.root().find("deepspeed");
  const Result<Node> file = node.is_on() && !node.is_map() ? job.read_document(node.text) : node;
  if (!file) {
    job.differ(job.take("deepspeed"),
               "the file cannot be read, so an optimizer or schedule in it is not used");
    return;
  }
  const auto is_fixed = [](const Node& one) { return one && one.text != "auto"; };
  const Node& optimizer = file->find("optimizer");
  if (file->find("scheduler") || (optimizer && optimizer.find("type").text != "AdamW") ||
      std::ranges::any_of(optimizer.find("params").children, is_fixed)) {
    job.refuse(node,
               "the file has its own optimizer or scheduler; set them in this config, and remove "
               "this key");
  }
  if (const Node& norm = file->find("gradient_clipping"); is_fixed(norm)) {
    job.set("clip", norm.text, norm);
  }
  job.classify(job.root(), {"deepspeed"});
}

void translate_extras(Translation& job) {
  if (const Node& revision = job.take("revision_of_model model_revision");
      revision.text != "main" && !job.given().given("model")) {
    job.set("model-revision", job.text(revision), revision);
  }
  if (job.boolean(job.take("trust_remote_code")) && !job.given().on("trust-remote-code")) {
    job.note("trust_remote_code: code that comes with a model runs only with --trust-remote-code");
  }
  const std::vector<std::string> reports = job.items(job.root().find("report_to"));
  if (job.given().on("wandb")) {
    job.rename({{"wandb_project", "wandb-project"}, {"wandb_entity", "wandb-entity"}});
  } else if (job.root().find("wandb_project").is_on() || std::ranges::count(reports, "wandb") > 0) {
    job.note("to log to Weights & Biases, add --wandb");
  }
  if (const Node& patience = job.take("early_stopping_patience early_stopping_steps");
      patience.is_on()) {
    job.set("early-stop", "patience=" + patience.text, patience);
    job.differ(patience, "it counts Yeto's evaluations, which follow --eval-every");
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
  translate_optimizer(job, devices);
  translate_schedule(job, defaults);
  check_deepspeed(job);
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
  job.set(packs ? FlagName("global-batch-size") : FlagName("batch-examples"),
          strf("{:.15g}", batch), job.root().find("micro_batch_size per_device_train_batch_size"));
  if (packs) {
    job.differ(job.root().find("sample_packing packing"),
               "Yeto packs with its own algorithm, and attention stays within each example; the "
               "number of steps may differ a little");
  }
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
