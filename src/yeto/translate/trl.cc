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
    {"completion_only_loss",
     "a loss on the prompt column; join prompt and completion in a column text", "true"},
    {"max_completion_length", "a separate limit for answers"},
    {"system_prompt", "this key of a custom script; put the system message into the rows"},
    {"callbacks", "callbacks", "[] push_to_hub_revision"},
    {"lora_task_type", "other tasks", "CAUSAL_LM"},
    {"bnb_4bit_quant_type", "this type", "nf4"},
    {"dataset_kwargs", "a script's own preprocessing"},
};

constexpr Names kTrlNoEffect =
    "env pad_token shuffle_dataset disable_dropout packing_strategy use_bnb_nested_quant "
    "bnb_4bit_quant_storage dataset_name dataset_config dataset_train_split dataset_test_split "
    "ignore_bias_buffers discopop_tau f_alpha_divergence_coef num_processes num_machines "
    "overwrite_hub_revision push_to_hub_revision benchmarks mixed_precision "
    "preprocessing_num_workers";

// Yeto would read others too, such as an instruction beside the text.
constexpr std::string_view kTrlColumns =
    "text|messages|conversations|prompt|completion|chosen|rejected|label|tools|image|images|"
    "chat_template_kwargs|input_ids|labels|completion_mask|assistant_masks";

std::string mode_of_keys(const Node& root) {
  if (root.find("reward_funcs reward_model_name_or_path num_generations use_vllm")) {
    return "rl";
  }
  const Node& loss = root.find("loss_type");
  if (root.find("desirable_weight undesirable_weight") || loss.text == "kto") {
    return "kto";
  }
  const bool is_dpo = root.find("beta") || (loss && !is_among("nll chunked_nll dft", loss.text));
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
  std::string mode = mode_of_keys(root);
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
    job.differ(share, "this share is taken from the start of the dataset, and rounded");
  }
}

// The two forms of the alignment handbook's scripts.
void translate_mixtures(Translation& job, const DataSource& usual) {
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
  if (const Node& size = mixture.take("test_split_size")) {
    translate_validation_size(job, size);
    job.differ(size, "as many rows are held out, but another random choice");
  }
  job.close(mixture, {"seed"});
  for (const Node& share : job.take("dataset_mixer").children) {
    const Node& splits = job.take("dataset_splits");
    for (const std::string& name : splits ? job.items(splits) : split("train test", ' ')) {
      DataSource source{share.key, usual.options};
      const bool is_trained = name.find("train") != std::string::npos;
      add_share(job, is_trained ? share : Node{}, source);
      source.emit(job, is_trained ? FlagName("data") : FlagName("val-data"), {}, name);
    }
  }
}

void translate_trl_datasets(Translation& job) {
  DataSource source;
  if (const Node& column = job.take("dataset_text_field");
      column && job.value("training-mode") == "sft" &&
      !is_among("text messages conversations", column.text)) {
    source.add_column("text", job.text(column));
    job.differ(column, "TRL ignores this column if the rows also have messages or a prompt");
  } else if (job.value("training-mode") != "rl" && !job.given().given("data-columns")) {
    source.add("only", kTrlColumns);
  }
  if (const Node& key = job.root().find("dataset_mixture dataset_mixer dataset_id_or_path")) {
    job.differ(key, "this is a key of a custom script, whose own preprocessing is not repeated");
    translate_mixtures(job, source);
  }
  const Node& datasets = job.take("datasets");
  for (const Node& entry : datasets.children) {
    emit_dataset(job, "data", entry, with_columns(job, entry, source));
    job.close(entry);
  }
  translate_validation_size(job, job.take("test_split_size"));
  if (datasets.is_on() || !job.root().find("dataset_name dataset_id_or_path")) {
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
  job.close(job.take("model_init_kwargs"),
            {"dtype torch_dtype attn_implementation use_cache device_map"});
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
  if (const Node& token = job.take("eos_token")) {
    job.set("special-token", "eos_token=" + job.text(token), token);
  }
}

void translate_trl_length(Translation& job, bool packs) {
  job.rename({{"max_length max_seq_length", "seq-len", "1024"}});
  job.set("overlong",
          job.choose(job.take("truncation_mode"), "keep_start=right keep_end=left", "keep_start"));
  if (packs) {
    job.set("overlong", job.choose(job.take("packing_strategy"),
                                   "bfd=right ffd=right bfd_split=split wrapped=split", "bfd"));
  }
  if (job.root().has_null("max_length")) {
    job.set("seq-len", "2048");
    job.set("overlong", "error");
    job.note(
        "max_length is null, so no row is truncated; for rows above 2048 tokens, raise "
        "--seq-len");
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
  const bool packs = job.boolean(job.take("packing")) && mode == "sft";
  const double batch = translate_training(
      job, {.conventions = "trl", .learning_rate = mode == "sft" ? "2e-5" : "1e-6"}, packs);
  translate_trl_model(job);
  translate_trl_datasets(job);
  if (mode == "rl") {
    translate_grpo(job, job.root(), batch);
  } else {
    translate_trl_length(job, packs);
  }
  if (mode == "sft") {
    job.set("train-on", job.boolean(job.take("assistant_only_loss")) ? "assistant" : "all");
  } else if (mode == "dpo") {
    const Node& types = job.take("loss_type");
    job.rename({{"beta", "beta", "0.1"}});
    job.set("loss-type", joined_by(job.items(types), ","), types);
    job.set("loss-weights", joined_by(job.items(job.take("loss_weights")), ","));
  } else if (mode == "kto") {
    job.differ({}, "batches are random; TRL's KTO takes the rows in order");
    job.rename({{"beta", "beta", "0.1"},
                {"desirable_weight", "desirable-weight"},
                {"undesirable_weight", "undesirable-weight"}});
  }
  close_training(job, {kTrlNoEffect, kTrlRefusals});
}

}  // namespace yeto::translate
