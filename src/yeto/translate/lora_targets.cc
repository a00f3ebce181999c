// SPDX-License-Identifier: Apache-2.0
// Which layers a new adapter trains, as each trainer selects them with PEFT.
#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/translate/trainers.h"

namespace yeto::translate {
namespace {

// `experts` is the value of --lora-expert-r that selects the experts as the trainer does.
struct Selection {
  std::string targets;
  std::string experts;
};

void translate_adapter(Translation& job, const Selection& selected, std::string_view dropout) {
  const std::string mode = job.value("training-mode");
  job.set("lora-targets", selected.targets);
  job.rename({{"use_rslora peft_use_rslora", "rslora"}, {"use_dora peft_use_dora", "dora"}});
  // The trainers switch dropout off for DPO and KTO.
  if (mode == "sft" || !job.boolean(job.take("disable_dropout"), true)) {
    job.rename({{"lora_dropout", "lora-dropout", dropout}});
  }
  if (std::ranges::count(split(job.value("lora-targets"), ','), "embed_tokens") > 0) {
    job.refuse(job.root().find("lora_target_modules lora_target"),
               "Yeto has no LoRA for embed_tokens; train it in full, as a module to save");
  }
  const Node& saved = job.take("lora_modules_to_save additional_target");
  const std::vector<std::string> modules = job.items(saved);
  for (const std::string& name : modules) {
    if (!is_among("embed_tokens lm_head", name)) {
      job.refuse(
          saved,
          strf("{} cannot be trained in full beside an adapter; Yeto has embed_tokens and lm_head",
               name));
    }
  }
  job.set("train-modules", joined_by(modules, ","), saved);
  job.set("untie", modules.empty() ? "" : "true");  // PEFT trains a copy of each.
  const Node& parameters = job.take("lora_target_parameters");
  std::vector<std::string> names = job.items(parameters);
  std::ranges::sort(names);
  if (!names.empty() &&
      !is_among(
          "experts.down_proj,experts.gate_up_proj mlp.experts.down_proj,mlp.experts.gate_up_proj",
          joined_by(names, ","))) {
    job.refuse(parameters,
               "Yeto adapts all experts or none; name experts.gate_up_proj and experts.down_proj");
  }
  job.set("lora-expert-r", names.empty() ? selected.experts : job.value("lora-r"));
}

std::string peft_targets(Translation& job, const Node& modules) {
  if (modules.kind == Node::Kind::kScalar && modules.is_on()) {
    return modules.text == "all-linear" ? modules.text : "re:" + modules.text;
  }
  if (modules.is_on() || job.root().find("lora_target_linear").is_on()) {
    return joined_by(job.items(modules), ",");
  }
  job.note("LoRA adapts q_proj and v_proj, PEFT's default for Llama, Qwen, Gemma and Mistral");
  return "q_proj,v_proj";
}

}  // namespace

void translate_trl_targets(Translation& job) {
  const Node& modules = job.take("lora_target_modules");
  // TRL takes a list of one item as a pattern.
  const bool is_pattern =
      modules.children.size() == 1 && modules.children[0].text.find('*') != std::string::npos;
  translate_adapter(job, {peft_targets(job, is_pattern ? modules.children[0] : modules), "peft"},
                    "0.05");
}

void translate_axolotl_targets(Translation& job, bool has_images) {
  const Node& modules = job.take("lora_target_modules");
  std::string targets = peft_targets(job, modules);
  std::string experts = targets == "all-linear" ? "axolotl" : "peft";
  if (job.boolean(job.take("lora_target_linear"))) {
    // Axolotl adds the names of the model's linear layers to those of the file.
    experts = targets.find("down_proj") == std::string::npos ? "axolotl" : "axolotl-mlp";
    if (targets.find("lm_head") != std::string::npos ||
        targets.find("embed") != std::string::npos) {
      job.refuse(modules, "Yeto cannot add these to lora_target_linear; list all modules");
    }
    targets = "all-linear";
  }
  translate_adapter(job, {targets, experts}, "0");
  if (!has_images || job.boolean(job.take("freeze_mm_modules"))) {
    return;
  }
  if (targets == "all-linear") {
    job.set("train-vision", "all");
  } else if (targets.find("_model") == std::string::npos ||
             targets.find("vis") != std::string::npos) {
    job.differ(modules, "these names select only layers of the language model; see --train-vision");
  }
}

void translate_factory_targets(Translation& job) {
  const std::string targets = joined_by(job.items(job.take("lora_target")), ",");
  // Its version of PEFT does not take the names of MLP layers for fused experts.
  translate_adapter(job, {targets.empty() || targets == "all" ? "all-linear" : targets, "0"}, "0");
}

}  // namespace yeto::translate
