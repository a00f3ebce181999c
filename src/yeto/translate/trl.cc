// SPDX-License-Identifier: Apache-2.0
// The YAML files of `trl sft`, `trl dpo`, `trl kto` and `trl grpo`, as of TRL 1.20.
#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/translate/trainers.h"

namespace yeto::translate {
namespace {

constexpr Gap kTrlRefusals[] = {
    {"loss_type", "this loss", "nll chunked_nll kto"},
    {"f_divergence_type", "this variant of DPO", "reverse_kl"},
    {"tools", "tools in a config; put them into a column of the rows"},
    {"callbacks", "callbacks", "[] push_to_hub_revision"},
    {"lora_task_type", "other tasks", "CAUSAL_LM"},
    {"model_adapter_name ref_adapter_name", "several adapters in one model"},
    {"is_encoder_decoder", "encoder-decoder models"},
};

constexpr Gap kTrlDifferences[] = {
    {"completion_only_loss", "a prompt column beside a completion is not trained", "true"},
    {"max_completion_length max_target_length", "only the length of a whole row is limited"},
    {"bnb_4bit_quant_type", "the base model is quantized to NF4", "nf4"},
    {"system_prompt",
     "open-r1 does not train SFT with it, and neither does Yeto; to train a system message, put it "
     "into the rows"},
    {"dataset_configs",
     "it is read only with dataset_mixer, so the dataset's default config is trained; "
     "dataset_config chooses another"},
    {"dataset_splits", "it is read only with dataset_mixer; dataset_train_split chooses a split"},
};

constexpr Names kTrlNoEffect =
    "env pad_token shuffle_dataset disable_dropout packing_strategy use_bnb_nested_quant "
    "bnb_4bit_quant_storage dataset_name dataset_config dataset_train_split dataset_test_split "
    "ignore_bias_buffers discopop_tau f_alpha_divergence_coef num_processes num_machines "
    "overwrite_hub_revision push_to_hub_revision benchmarks mixed_precision "
    "preprocessing_num_workers assistant_only_loss "
    // Older versions.
    "chars_per_token num_of_sequences dataset_batch_size label_pad_token_id padding_value "
    "generate_during_eval use_logits_to_keep use_num_logits_to_keep base_model_attribute_name "
    "force_use_ref_model ref_model_init_kwargs "
    // The alignment handbook.
    "base_model_revision model_code_revision truncation_side auto_insert_empty_system_msg "
    "text_column "
    // The trl command passes these to accelerate launch.
    "main_process_* machine_rank gpu_ids multi_gpu num_cpu_threads_per_process dynamo_* rdzv_* "
    "same_network use_deepspeed use_fsdp zero_stage zero3_* offload_*";

// Keys that later versions of TRL, Transformers, open-r1 or the alignment handbook have removed.
// Oldest first. open-r1 pins TRL 0.18.
struct DatedKeys {
  int last_version;  // Of TRL 0.x.
  Names keys;
};

constexpr DatedKeys kDatedKeys[] = {
    {15,
     "max_seq_length dataset_mixer dataset_configs preprocessing_num_workers use_liger "
     "use_flash_attention_2 chars_per_token num_of_sequences dataset_batch_size "
     "max_target_length use_num_logits_to_keep evaluation_strategy"},
    {18,
     "system_prompt benchmarks callbacks overwrite_hub_revision push_to_hub_revision "
     "wandb_run_group"},
    {28,
     "torch_dtype max_prompt_length max_completion_length rpo_alpha reference_free padding_value "
     "label_pad_token_id generate_during_eval force_use_ref_model ref_model_init_kwargs "
     "use_logits_to_keep use_liger_loss"},
};

// Yeto would read others too, such as an instruction beside the text.
constexpr std::string_view kTrlColumns =
    "text|messages|conversations|prompt|completion|chosen|rejected|label|tools|image|images|"
    "chat_template_kwargs|input_ids|labels|completion_mask|assistant_masks";

std::string mode_of_keys(const Node& root) {
  if (root.find("reward_funcs reward_model_name_or_path num_generations use_vllm "
                "vllm_device num_iterations generation_batch_size scale_rewards")) {
    return "rl";
  }
  const Node& loss = root.find("loss_type");
  if (root.find("desirable_weight undesirable_weight") || loss.text == "kto") {
    return "kto";
  }
  const bool is_dpo = root.find("beta rpo_alpha f_divergence_type label_smoothing loss_weights") ||
                      (loss && !is_among("nll chunked_nll dft", loss.text));
  return is_dpo ? "dpo" : "sft";
}

// For each mode, words that suggest another trainer with the same keys.
constexpr std::pair<std::string_view, Names> kSimilarTrainers[] = {
    {"sft", "dpo kto grpo rloo orpo reward preference binarized"},
    {"dpo", "kto grpo rloo orpo simpo cpo online-dpo"},
    {"rl", "rloo online-dpo"},
};

// A file does not say which command it is for, and no later check would notice a wrong guess.
std::string trl_mode(Translation& job) {
  const Node& root = job.root();
  if (job.given().given("training-mode")) {
    return job.given().text("training-mode");
  }
  if (!trl_pair_trainer(root).empty()) {
    return "dpo";
  }
  std::string mode = mode_of_keys(root);
  if (mode == "sft" &&
      root.find(
          "packing max_seq_length dataset_text_field assistant_only_loss completion_only_loss")) {
    return mode;
  }
  const std::string names = plain_name(root.place.file.substr(root.place.file.rfind('/') + 1) +
                                       " " + root.find("output_dir").text + " " +
                                       (mode == "sft" ? root.find("dataset_name").text : ""));
  const auto is_named = [&](const std::string& word) {
    return names.find(word) != std::string::npos;
  };
  for (const auto& [guess, others] : kSimilarTrainers) {
    if (guess == mode && std::ranges::any_of(split(others, ' '), is_named)) {
      job.refuse({},
                 "no key says which trainer the file is for; pass --training-mode sft, dpo, kto or "
                 "rl (GRPO). Files of TRL's other trainers have no translation");
    }
  }
  return mode;
}

// The oldest key that shows the file to be for TRL 0.`version` or older. Null if there is none.
const Node& key_as_old_as(const Translation& job, int version) {
  for (const DatedKeys& dated : kDatedKeys) {
    if (const Node& key = job.root().find(dated.keys); key && dated.last_version <= version) {
      return key;
    }
  }
  return job.root().find("");
}

// The alignment handbook's scripts before July 2025.
bool is_old_handbook(const Translation& job) {
  return static_cast<bool>(job.root().find("dataset_mixer"));
}

DataSource with_columns(Translation& job, const Node& entry, DataSource source) {
  if (const Node& columns = entry.take("columns");
      columns && !job.root().find("dataset_text_field")) {
    source = {};
    source.add("only", joined_by(job.items(columns), "|"));
  }
  return source;
}

void add_share(Translation& job, const Node& share, DataSource& source) {
  if (const double value = job.number(share, 1); value != 1) {
    source.options.push_back(strf("slice=:{:g}%", 100 * value));
    if (share.key == "weight") {
      job.differ(share, "this share is taken from the start of the dataset, not at random");
    }
  }
}

// Of open-r1, and of the alignment handbook since July 2025.
void translate_mixture(Translation& job, const DataSource& usual) {
  const Node& mixture = job.take("dataset_mixture");
  for (const Node& entry : mixture.take("datasets").children) {
    DataSource source = with_columns(job, entry, usual);
    source.place = job.text(entry.take("id"));
    const std::string name = job.text(entry.take("config"));
    source.add("config", name == "default" ? "" : name);
    add_share(job, entry.take("weight"), source);
    source.emit(job, "data", entry.take("split"));
    job.close(entry);
  }
  translate_validation_size(job, mixture.take("test_split_size"));
  job.close(mixture, {"seed"});
}

void translate_mixer(Translation& job, const DataSource& usual) {
  std::vector<Node> shares = job.take("dataset_mixer").children;
  const Node& splits = job.take("dataset_splits");
  const Node& named = job.take("dataset_configs");
  std::vector<std::string> configs = job.items(named);
  if (!configs.empty()) {  // They follow the order of the file.
    std::ranges::sort(shares, {},
                      [](const Node& one) { return std::pair(one.place.line, one.place.column); });
    if (configs.size() != shares.size()) {
      job.refuse(named, "their number is not that of the datasets; give one for each");
    }
  }
  configs.resize(shares.size());
  for (std::size_t i = 0; i < shares.size(); ++i) {
    for (const std::string& name : splits ? job.items(splits) : split("train test", ' ')) {
      DataSource source{shares[i].key, usual.options};
      const bool is_trained = name.find("train") != std::string::npos;
      if (is_trained && job.number(shares[i], 1) == 0) {
        continue;
      }
      source.add("config", configs[i] == "default" ? "" : configs[i]);
      add_share(job, is_trained ? shares[i] : Node{}, source);
      source.emit(job, is_trained ? FlagName("data") : FlagName("val-data"), {}, name);
    }
  }
}

// The handbook gives a conversation without a system message an empty one, if the template has
// such messages. The template can do that itself, also when the result is served.
void translate_empty_system_message(Translation& job) {
  const Node& wanted = job.take("auto_insert_empty_system_msg");
  const Node& jinja = job.root().find("chat_template");
  if (!job.boolean(wanted, true) || job.root().find("text_column")) {
    return;
  }
  if (!jinja || job.given().given("chat-template")) {
    job.differ(wanted,
               "the alignment handbook gives rows without a system message an empty one; Yeto does "
               "so only if the file has a chat_template");
  } else if (jinja.text.find("system") != std::string::npos ||
             jinja.text.find("<|im_start|>") != std::string::npos) {
    job.set("chat-template",
            "{% if messages[0]['role'] != 'system' %}"
            "{% set messages = [{'role': 'system', 'content': ''}] + messages %}{% endif %}" +
                jinja.text,
            jinja);
  }
}

void translate_trl_datasets(Translation& job) {
  DataSource source;
  if (const Node& column = job.take("dataset_text_field text_column");
      column && job.value("training-mode") == "sft" &&
      !is_among("text messages conversations", column.text)) {
    source.add_column("text", job.text(column));
  } else if (job.value("training-mode") != "rl" && !job.given().given("data-columns")) {
    const Node& completion_only = job.root().find("completion_only_loss");
    if (job.value("training-mode") == "sft" && !job.boolean(completion_only, true)) {
      // Conversations in these two columns cannot be joined, and so fail the data check.
      job.take("completion_only_loss");
      source.add("text", "{prompt}{completion}");
      source.add("only", "text|messages|conversations|tools|image|images|chat_template_kwargs");
    } else {
      source.add("only", kTrlColumns);
    }
  }
  if (const Node& key = job.root().find("dataset_mixer dataset_id_or_path")) {
    job.differ(key, "this is a key of a custom script, whose own preprocessing is not repeated");
  }
  translate_mixture(job, source);
  if (job.root().find("dataset_mixer")) {
    translate_mixer(job, source);
  }
  constexpr Gap kOwnRows[] = {
      {"skip_prepare_dataset", "Yeto prepares the rows, unless they are token ids"}};
  job.close(job.take("dataset_kwargs"), {"add_special_tokens append_concat_token", {}, kOwnRows});
  const Node& datasets = job.take("datasets");
  for (const Node& entry : datasets.children) {
    emit_dataset(job, "data", entry, with_columns(job, entry, source));
    job.close(entry);
  }
  translate_validation_size(job, job.take("test_split_size"));
  if (datasets.is_on() || job.root().find("dataset_mixture") ||
      !job.root().find("dataset_name dataset_id_or_path")) {
    return;
  }
  source.place = job.text(job.take("dataset_name dataset_id_or_path"));
  source.add("config", job.text(job.take("dataset_config")));
  source.emit(job, "data", job.take("dataset_train_split"));
  if (const Node& strategy = job.take("eval_strategy evaluation_strategy"); strategy.is_on()) {
    job.choose(strategy, "steps epoch", "");
    source.emit(job, "val-data", job.take("dataset_test_split"), "test");
  }
}

void translate_trl_model(Translation& job) {
  job.close(job.take("model_init_kwargs"), {"dtype torch_dtype attn_implementation use_cache "
                                            "device_map low_cpu_mem_usage trust_remote_code"});
  job.set("tuning", job.boolean(job.take("use_peft")) ? "lora" : "full");
  if (job.boolean(job.take("load_in_4bit"))) {
    job.set("base-quantization", "nf4");
    job.set("nf4-double", job.boolean(job.take("use_bnb_nested_quant")) ? "on" : "off");
  }
  if (job.value("tuning") == "lora") {
    job.rename({{"lora_r", "lora-r", "16"}, {"lora_alpha", "lora-alpha", "32"}});
    translate_trl_targets(job);
  }
  job.note(
      "any vision tower stays frozen unless you pass --train-vision, and experts get no "
      "load-balancing loss");
  job.rename({{"chat_template_path chat_template", "chat-template"}});
  if (const Node& path = job.take("chat_template_path");
      path && !job.given().given("chat-template") && !path.text.ends_with(".jinja") &&
      !path.text.ends_with(".j2")) {
    job.refuse(path,
               "Yeto does not copy another model's template and tokens; pass --chat-template with "
               "a file or name");
  }
  if (is_old_handbook(job)) {
    translate_empty_system_message(job);
  }
  if (const Node& token = job.take("eos_token")) {
    job.set("special-token", "eos_token=" + job.text(token), token);
  }
}

void translate_trl_length(Translation& job, bool packs) {
  job.rename({{"max_length max_seq_length", "seq-len", "1024"}});
  const bool is_sft = job.value("training-mode") == "sft";
  const Node& dated = key_as_old_as(job, is_sft ? 18 : 28);
  const Node& truncation = job.take("truncation_mode");
  const bool keeps_end = dated && !is_sft && !truncation;
  job.set("overlong", job.choose(truncation, "keep_start=right keep_end=left",
                                 keeps_end ? "keep_end" : "keep_start"));
  if (keeps_end) {
    job.note(strf(
        "{} dates the file to TRL 0.28 or older, so a row above the maximum length keeps its end",
        dated.key));
  }
  if (packs) {
    const Node& strategy = job.take("packing_strategy");
    job.set(
        "overlong",
        job.choose(strategy, "bfd=right ffd=right bfd_split=split bfd-requeue=split wrapped=split",
                   dated ? "wrapped" : "bfd"));
    if (dated && !strategy) {
      job.note(
          strf("{} dates the file to TRL 0.18 or older, so packing splits long rows and keeps all "
               "their text",
               dated.key));
    } else if (!strategy && !job.given().given("overlong")) {
      job.differ(job.root().find("packing"),
                 "rows are cut at the maximum length, as since TRL 0.19; to keep all text as "
                 "before, pass --overlong split");
    }
  }
  if (is_sft && key_as_old_as(job, 15) && !is_old_handbook(job)) {
    job.note(
        "a prompt column beside a completion is not trained; TRL before 0.17 trained it, as "
        "completion_only_loss: false does");
  }
  if (job.root().has_null("max_length")) {
    job.set("seq-len", "2048");
    job.set("overlong", "error");
  }
}

}  // namespace

void translate_trl(Translation& job) {
  const std::string mode = trl_mode(job);
  job.set("training-mode", mode);
  if (!job.given().given("training-mode")) {
    job.note(
        strf("the file does not name its trainer, and its keys suggest --training-mode {}", mode));
  }
  const bool is_handbook = is_old_handbook(job);
  const bool packs = job.boolean(job.take("packing"), is_handbook) && mode == "sft";
  if (packs && !job.root().find("packing")) {
    job.note("dataset_mixer marks a file of the alignment handbook, whose SFT packs its rows");
  }
  const double batch =
      translate_training(job,
                         {.conventions = "trl",
                          .learning_rate = mode == "sft" ? "2e-5" : "1e-6",
                          .optimizer = is_handbook && mode == "dpo" ? "rmsprop" : "adamw_torch"},
                         packs);
  translate_trl_model(job);
  translate_trl_datasets(job);
  if (mode == "rl") {
    translate_trl_grpo(job, batch);
  } else {
    translate_trl_length(job, packs);
  }
  if (mode == "sft") {
    job.set("train-on", job.boolean(job.take("assistant_only_loss")) ? "assistant" : "all");
  } else if (mode == "dpo" && !translate_trl_pair_loss(job)) {
    const Node& types = job.take("loss_type");
    job.rename({{"beta", "beta", "0.1"}});
    translate_dpo_losses(job, job.items(types), types, job.take("loss_weights"));
  } else if (mode == "kto") {
    job.rename({{"beta", "beta", "0.1"},
                {"desirable_weight", "desirable-weight"},
                {"undesirable_weight", "undesirable-weight"}});
  }
  close_training(job, {kTrlNoEffect, kTrlRefusals, kTrlDifferences});
}

}  // namespace yeto::translate
