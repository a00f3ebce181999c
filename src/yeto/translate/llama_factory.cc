// SPDX-License-Identifier: Apache-2.0
// LLaMA-Factory 0.9, with its dataset_info.json.
#include <algorithm>
#include <filesystem>
#include <set>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/data/rows/json_tree.h"
#include "yeto/translate/trainers.h"

namespace yeto::translate {
namespace {

constexpr Gap kFactoryRefusals[] = {
    {"use_galore use_apollo use_badam use_adam_mini", "this optimizer"},
    {"pissa_init", "PiSSA"},
    {"use_llama_pro freeze_language_model train_mm_proj_only", "tuning only some layers"},
    {"mixture_of_depths shift_attn", "this change of the architecture"},
    {"train_from_scratch", "training from random weights"},
    {"new_special_tokens_config",
     "adding tokens in a config; save the model with the new tokenizer, and train that folder"},
    {"split_special_tokens", "splitting special tokens"},
    {"create_new_adapter adapter_folder", "stacked adapters; merge the first with yeto merge"},
    {"ref_model ref_model_adapters ref_model_quantization_bit",
     "another reference than the starting model"},
    {"pref_bco_weight pref_ftx", "this additional loss"},
    {"tool_format", "another tool format than the template's"},
    {"image_do_pan_and_scan crop_to_patches", "cropping images into patches"},
    {"ignore_pad_token_for_loss", "a loss on padding", "true"},
    {"kt_weight_path kt_non_expert_weight_path kt_use_lora_experts", "KTransformers' own weights"},
    {"do_train", "jobs without training; use yeto eval", "true"},
    {"export_dir", "export jobs in a config; use yeto merge"},
};

constexpr Gap kFactoryDifferences[] = {
    {"tokenized_path", "the datasets are tokenized again, and this folder is not read"},
    {"quantization_type", "the base model is quantized to NF4", "nf4"},
    {"image_min_pixels", "small images are enlarged only as the model's processor does it", "1024"},
    {"image_resolution", "this older key is not followed; pass --image-max-pixels"},
    {"rope_scaling",
     "the model keeps its RoPE, as in LLaMA-Factory while cutoff_len is within its context"},
};

constexpr Names kFactoryNoEffect =
    // Kernels, memory and parallelism.
    "flash_attn use_unsloth* enable_liger_kernel use_v1_kernels disable_gradient_checkpointing "
    "use_reentrant_gc upcast_* use_kv_cache offload_folder quantization_device_map use_kt kt_* "
    "use_mca use_megatron_bridge sequence_parallel expert_model_parallel_size overlap_* "
    "use_distributed_optimizer bias_activation_fusion apply_rope_fusion moe_grouped_gemm "
    "moe_token_dispatcher_type recompute_* mixed_precision master_addr master_port "
    "resources_per_worker placement_strategy use_hyper_parallel hyper_parallel_* "
    "megatron_bridge_args "
    "device_map visual_inputs pure_bf16 "
    // Preprocessing, logs and inference.
    "cache_dir overwrite_cache preprocessing_* use_fast_tokenizer data_shared_file_system "
    "hf_hub_token ms_hub_token om_hub_token plot_loss print_param_status compute_accuracy "
    "enable_torch_profiler predict_with_generate max_new_tokens temperature top_p top_k do_sample "
    "infer_* vllm_* export_* sglang_* max_length num_beams length_penalty repetition_penalty "
    "skip_special_tokens generation_* sortish_sampler profile_modules "
    // Settings of features that are off.
    "lora_rank lora_target additional_target oft_* freeze_* galore_* apollo_* badam_* pissa_* "
    "asft_alpha pref_beta pref_loss simpo_gamma kto_* ppo_* quantization_method "
    "double_quantization "
    "image_max_pixels video_* audio_* media_dir buffer_size interleave_probs train_on_prompt "
    "mask_history enable_thinking preserve_thinking default_system template mix_strategy "
    "module_dropout reward_model* init_special_tokens use_audio_in_video image_dir "
    "reserved_label_len";

// LLaMA-Factory defines each as it does the second, which Yeto has.
constexpr Names kFactoryTemplateTwins =
    "gemma3n=gemma3 ministral=ministral3 qwen3_6=qwen3_5 smollm=yi";
// Each is LLaMA-Factory's copy of the template that comes with a family of models.
constexpr Names kFactoryModelTemplates =
    "bailing bailing_v2 cohere cpm4 dbrx deepseekcoder ernie exaone gemma4 gemma4n glm4_7 glm4_moe "
    "glmz1 granite3 granite4 hunyuan hunyuan_small hy3 hy_dense_1_8b hy_dense_7b intern2 lfm2 mimo "
    "mimo_v2 minimax1 minimax2 moonlight olmo opencoder phi_small seed_coder seed_oss smollm2 "
    "solar youtu";

struct FactoryColumn {
  Names formats;
  std::string_view key;
  std::string_view field;
  std::string_view preset = {};
};

constexpr FactoryColumn kFactoryColumns[] = {
    {"text", "prompt", "text", "instruction"},
    {"alpaca alpaca-pairs", "prompt", "instruction", "instruction"},
    {"alpaca alpaca-pairs", "query", "input", "input"},
    {"alpaca", "response", "output", "output"},
    {"alpaca*", "history", "history"},
    {"sharegpt*", "messages", "conversations", "conversations"},
    {"openai*", "messages", "messages", "conversations"},
    {"*", "system", "system"},
    {"*", "tools", "tools"},
    {"*", "images", "images"},
    {"*", "chosen", "chosen"},
    {"*", "rejected", "rejected"},
};

void add_factory_columns(Translation& job, const Node& entry, DataSource& source) {
  std::string format = job.choose(entry.take("formatting"), "alpaca sharegpt openai", "alpaca");
  format = job.take("stage").text == "pt" ? "text" : format;
  source.add("format", format);
  format += job.boolean(entry.take("ranking")) ? "-pairs" : "";
  // An entry with `columns` has no default columns.
  const Node& columns = entry.take("columns");
  for (const FactoryColumn& column : kFactoryColumns) {
    if (is_among(column.formats, format)) {
      source.add_column(column.field,
                        job.text(columns.take(column.key), columns ? "" : column.preset));
    }
  }
  if (job.value("training-mode") == "kto") {
    source.add_column("label", job.text(columns.take("kto_tag")));
  }
  constexpr Gap kOtherMedia[] = {{"videos audios", "video and audio as input"}};
  job.close(columns, {"prompt query response history messages kto_tag", kOtherMedia});
  const Node& tags = entry.take("tags");
  translate_message_key(job, "role", tags.take("role_tag"));
  translate_message_key(job, "content", tags.take("content_tag"));
  for (const std::string role : {"user", "assistant", "system"}) {
    check_role_names(job, role, tags.take(role + "_tag"));
  }
  check_role_names(job, "tool", tags.take("observation_tag"));
  check_role_names(job, "function_call", tags.take("function_tag"));
  job.close(tags);
}

void translate_factory_images(Translation& job, const std::string& folder) {
  job.rename({{"image_max_pixels", "image-max-pixels", "589824"}});
  const std::string media = job.text(job.take("media_dir image_dir"), folder);
  job.set("image-folder", job.value("image-folder").empty() ? media : "");
  const Node& tower = job.take("freeze_vision_tower");
  const bool is_full = job.value("tuning") == "full";
  // LLaMA-Factory never puts an adapter on the projector.
  const bool trains_projector =
      is_full && !job.boolean(job.take("freeze_multi_modal_projector"), true);
  job.set("train-vision", !job.boolean(tower, true) ? "all" : trains_projector ? "projector" : "");
  if (!job.boolean(tower, true) && !trains_projector) {
    job.differ(tower, "the projector is trained with the vision tower");
  }
}

void add_factory_dataset(Translation& job, FlagName flag, const Node& entry,
                         const std::string& weight) {
  const std::filesystem::path folder = std::filesystem::path(entry.place.file).parent_path();
  const Node& place = entry.take("hf_hub_url cloud_file_name file_name");
  if (!place) {
    job.refuse(entry,
               "Yeto runs no loading scripts, and reads no other hubs; download the rows, and set "
               "file_name");
    return;
  }
  DataSource source{place.key == "file_name" ? (folder / job.text(place)).string()
                                             : job.text(place)};
  std::error_code ignored;
  if (std::filesystem::is_directory(source.place, ignored)) {
    source.place += "/*";  // All its files are trained, whatever their names.
  }
  source.add("config", job.text(entry.take("subset")));
  if (const Node& part = entry.take("folder")) {
    source.add("files", job.text(part) + "/**");
  }
  const Node& limit = job.take("max_samples");
  const Node& sample = entry.take("num_samples");
  if (limit || sample) {
    const double most = job.number(limit ? limit : sample, 1);
    source.add("rows", strf("{:.0f}", std::min(most, job.number(sample, most))));
  }
  if (sample) {
    job.differ(sample, "these are the first rows, not a random sample, and none is repeated");
  }
  source.add("weight", weight);
  add_factory_columns(job, entry, source);
  source.emit(job, flag, entry.take("split"));
  if (entry.find("columns").find("images")) {
    translate_factory_images(job, folder.string());
  }
  job.close(entry, {"ms_hub_url om_hub_url script_url cloud_file_name file_name file_sha1"});
}

// The sampling share of each dataset, or empty texts if they are concatenated.
std::vector<std::string> factory_weights(Translation& job, std::size_t count) {
  const Node& strategy = job.root().find("mix_strategy");
  if (count < 2 || !strategy ||
      job.choose(job.take("mix_strategy"),
                 "concat interleave_under interleave_over interleave_once=concat",
                 "") == "concat") {
    return std::vector<std::string>(count);
  }
  const Node& probabilities = job.take("interleave_probs");
  std::vector<std::string> weights = job.items(probabilities);
  if (probabilities && weights.size() != count) {
    job.refuse(probabilities, "their number is not that of the datasets; give one for each");
  }
  weights.resize(count, "1");
  job.differ(strategy,
             "an epoch has as many rows as all datasets together; set it with --epoch-rows");
  return weights;
}

void translate_factory_datasets(Translation& job, FlagName flag, const Node& names) {
  const Node& folder = job.take("dataset_dir");
  if (!names.is_on() || job.given().given(flag)) {
    return;
  }
  if (is_among("ONLINE REMOTE:*", folder.text)) {
    job.refuse(folder, "Yeto reads only a local dataset_info.json; download it, or pass --data");
    return;
  }
  const std::string file = job.text(folder, "data") + "/dataset_info.json";
  const Result<Node> info = job.read_document(file);
  if (!info) {
    job.refuse(
        folder ? folder : names,
        strf("{}: {}; set dataset_dir to a local folder with that file", file, info.error().what));
    return;
  }
  std::set<std::string> added;
  const std::vector<std::string> all = job.items(names);
  const std::vector<std::string> weights = std::string_view(flag) == "data"
                                               ? factory_weights(job, all.size())
                                               : std::vector<std::string>(all.size());
  for (std::size_t i = 0; i < all.size(); ++i) {
    const std::string& name = all[i];
    if (!added.insert(name).second) {
      continue;
    }
    if (const Node& entry = info->find(name)) {
      add_factory_dataset(job, flag, entry, weights[i]);
    } else {
      job.refuse(names, strf("{} has no dataset \"{}\"; add it there", info->place.file, name));
    }
  }
}

void translate_factory_tuning(Translation& job) {
  job.set("tuning", job.choose(job.take("finetuning_type"), "lora full", "lora"));
  if (const Node& bits = job.take("quantization_bit"); bits.is_on()) {
    job.choose(job.take("quantization_method"), "bnb bitsandbytes", "bnb");
    job.set("base-quantization", job.choose(bits, "4=nf4 8=none", ""));
    if (bits.text == "4") {
      job.set("nf4-double", job.boolean(job.take("double_quantization"), true) ? "on" : "off");
    } else {
      job.differ(bits, "the base model is not quantized to 8 bits, and needs twice the memory");
    }
  }
  if (const Node& parent = job.take("adapter_name_or_path"); parent.is_on()) {
    job.set("branch-from", job.text(parent), parent);
    if (job.items(parent).size() > 1) {
      job.refuse(parent, "Yeto continues one adapter; merge the others with yeto merge");
    } else if (job.value("training-mode") != "sft") {
      job.differ(
          parent,
          "the reference model has this adapter; in LLaMA-Factory it is the base model alone");
    }
  } else if (job.value("tuning") == "lora") {
    job.classify(job.root(), {"create_new_adapter"});
    job.rename({{"lora_rank", "lora-r", "8"}});
    const std::string alpha = strf("{}", 2 * number_of(job.value("lora-r")).value_or(1));
    job.rename({{"lora_alpha", "lora-alpha", alpha}});
    translate_factory_targets(job);
  }
}

void translate_factory_template(Translation& job) {
  Node name = job.take("template");
  for (const std::string& twins : split(kFactoryTemplateTwins, ' ')) {
    const std::vector<std::string> names = split(twins, '=');
    name.text = name.text == names.front() ? names.back() : name.text;
  }
  if (!is_among(kFactoryModelTemplates, name.text)) {
    translate_template_name(job, name);
  } else if (!job.given().given("chat-template")) {
    job.differ(name,
               "Yeto uses the tokenizer's own template in its place, and a base model may have "
               "none; check the rows with yeto data preview");
  }
  for (const Names key : {"add_tokens", "add_special_tokens", "new_special_tokens"}) {
    translate_added_tokens(job, job.take(key), job.items(job.take(key)));
  }
  if (job.root().has_null("enable_thinking")) {
    job.set("template-arg", "enable_thinking=null");
  }
  if (const Node& system = job.take("default_system")) {
    job.set("template-arg", strf("default_system=\"{}\"", data::canonical_text(job.text(system))));
  }
  job.set("template-arg",
          job.boolean(job.take("enable_thinking"), true) ? "" : "enable_thinking=false");
  job.set("template-arg",
          job.boolean(job.take("preserve_thinking")) ? "preserve_thinking=true" : "");
}

void translate_factory_loss(Translation& job, const std::string& mode) {
  if (mode == "sft") {
    const std::string answers = job.boolean(job.take("mask_history")) ? "last" : "assistant";
    job.set("train-on", job.boolean(job.take("train_on_prompt")) ? "all" : answers);
    return;
  }
  if (job.root().find("ref_model").text == job.take("model_name_or_path").text) {
    job.classify(job.root(), {"ref_model"});
  }
  job.rename({{"pref_beta", "beta", "0.1"}});
  if (mode == "kto") {
    job.rename(
        {{"kto_chosen_weight", "desirable-weight"}, {"kto_rejected_weight", "undesirable-weight"}});
    return;
  }
  const std::string loss = job.choose(job.take("pref_loss"), "sigmoid ipo simpo orpo", "sigmoid");
  if (loss == "simpo") {
    job.rename({{"simpo_gamma", "simpo-gamma"}});
  }
  job.set("loss-type", loss);
  if (const Node& weight = job.take("pref_ftx"); weight.is_on() && !loss.empty()) {
    job.set("loss-type", loss + ",sft");
    job.set("loss-weights", "1," + job.text(weight), weight);
    job.differ(weight, "this loss is averaged over tokens, not over answers");
  }
}

}  // namespace

void translate_llama_factory(Translation& job) {
  const Node& stage = job.take("stage");
  const std::string mode = job.choose(stage, "sft pt=sft dpo kto", "sft");
  if (mode.empty()) {
    return;
  }
  job.set("training-mode", mode);
  if (const Node& eval = job.root().find("do_eval");
      job.boolean(eval) && !job.root().find("do_train")) {
    job.refuse(eval, "without do_train, this job only evaluates; use yeto eval, or set do_train");
  }
  const bool is_text = stage.text == "pt";
  const Node& packing = job.take("packing");
  bool packs = job.boolean(packing, is_text);
  for (const Names key : {"neat_packing", "use_packed_sequences"}) {
    packs = job.boolean(job.take(key)) || packs;
  }
  translate_training(job, {.conventions = "llama-factory", .learning_rate = "5e-5"},
                     packs && mode == "sft");
  if (job.boolean(job.take("use_muon"))) {
    job.set("optimizer", "muon");
    job.set("betas", strf("0.95,{}", job.number(job.take("adam_beta2"), 0.999)));
  }
  translate_factory_tuning(job);
  job.rename({{"cutoff_len", "seq-len", "2048"}});
  job.set("overlong", !is_text ? "turns" : packs ? "split" : "right");
  translate_factory_template(job);
  translate_factory_loss(job, mode);
  translate_factory_datasets(job, "data", job.take("dataset"));
  translate_factory_datasets(job, "val-data", job.take("eval_dataset"));
  if (job.given().given("data")) {
    job.rename({{"max_samples", "max-rows"}});
    translate_factory_images(job, "");
    job.differ(job.take("dataset"),
               "--data replaces it, so the columns of dataset_info.json do not apply");
  }
  job.classify(job.root(), {"max_samples"});
  translate_validation_size(job, job.take("val_size"));
  close_training(job, {kFactoryNoEffect, kFactoryRefusals, kFactoryDifferences});
}

}  // namespace yeto::translate
