// SPDX-License-Identifier: Apache-2.0
// The optimizer and the schedule, which all three trainers take from Transformers or DeepSpeed.
#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/translate/trainers.h"

namespace yeto::translate {
namespace {

// A number is the bits of AdamW's state. The updates of a "similar" optimizer have about the size
// of AdamW's, so its learning rate carries over.
constexpr Names kOptimizerNames =
    "adamw_torch=32 adamw_torch_fused=32 adamw_hf=32 adamw_apex_fused=32 adamw_torch_npu_fused=32 "
    "adamw_torch_xla=32 paged_adamw_32bit=32 optimi_adamw=32 adamw_bnb_8bit=8 adamw_8bit=8 "
    "paged_adamw_8bit=8 adamw_torch_8bit=8 ao_adamw_8bit=8 ao_adamw_fp8=8 flash_adamw=8 "
    "adamw_torch_4bit=4 ao_adamw_4bit=4 muon sgd adafactor=similar rmsprop=similar "
    "rmsprop_bnb=similar rmsprop_bnb_8bit=similar rmsprop_bnb_32bit=similar adopt_adamw=similar "
    "stable_adamw=similar adamw_anyprecision=similar";

constexpr Names kScheduleNames =
    "linear cosine cosine_with_min_lr=cosine cosine_warmup_with_min_lr=cosine "
    "cosine_with_restarts=cosine constant constant_with_warmup=constant warmup_stable_decay=wsd "
    "polynomial=linear rex=linear one_cycle=cosine";

constexpr Gap kScheduleDifferences[] = {
    {"num_cycles", "the rate falls once, without restarts", "0.5 1 1.0"},
    {"power", "the rate falls linearly", "1 1.0"},
    {"warmup_type", "the warmup is linear", "linear"},
    {"warmup_lr_rate", "the warmup begins at a rate of zero"},
};

void translate_optimizer(Translation& job, std::string_view preset, bool allow_8bit_state) {
  const Node& name = job.take("optimizer optim");
  const std::string kind = job.choose(name, kOptimizerNames, preset);
  const Node& beta1 = job.take("adam_beta1");
  const Node& beta2 = job.take("adam_beta2");
  double momentum = job.number(beta1, 0.9);
  double second = job.number(beta2, 0.999);
  if (kind == "muon") {
    momentum = 0.95;
    second = beta1 && beta2 ? second : 0.95;
    job.set("optimizer", kind, name);
    job.differ(
        name,
        "Yeto also trains norms and biases, with AdamW; Axolotl's Muon leaves them unchanged");
  } else if (kind == "sgd") {
    momentum = 0;
    job.set("optimizer", kind, name);
  } else if (kind == "similar") {
    job.set("optimizer", "adamw");
    job.differ(name, strf("Yeto has no {}, and trains with AdamW at the same rate",
                          job.text(name, preset)));
  } else {
    const std::string bits = kind != "32" && allow_8bit_state ? "8" : "32";
    job.set("optimizer", bits == "8" ? "adamw-8bit" : "adamw");
    if (bits != kind) {
      job.differ(name, strf("AdamW keeps its state in {} bits here, not in {}", bits, kind));
    }
    // Transformers gives its own AdamW no further arguments.
    if (!is_among("optimi_* ao_* flash_* adamw_torch_8bit adamw_torch_4bit", name.text)) {
      job.classify(job.root(), {"optim_args"});
    }
  }
  job.set("betas", strf("{},{}", momentum, second), beta2 ? beta2 : beta1);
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
    if (is_axolotl && node.key != "warmup_steps" && !job.value("local-steps").empty() &&
        job.number(job.root().find("num_epochs"), 1) != 1) {
      job.differ(node, "it refers to max_steps, or to one epoch if that is shorter");
    }
  }
}

// The end of warmup_stable_decay.
void translate_decay(Translation& job, const Node& name, const Node& arguments) {
  const double total = number_of(job.value("local-steps") + job.value("total-steps")).value_or(0);
  const Node& steps = arguments.take("num_decay_steps");
  const Node& stable = arguments.take("num_stable_steps");
  const double warmup = job.number(job.root().find("warmup_steps warmup_ratio"), 0);
  if (steps && total > 0) {
    job.set("decay-share", strf("{:.15g}%", 100 * std::min(job.number(steps, 0) / total, 1.0)),
            steps);
  } else if (steps && stable && (warmup == 0 || warmup >= 1)) {
    const double decay = job.number(steps, 0);
    job.set("decay-share", strf("{:.15g}%", 100 * decay / (warmup + job.number(stable, 0) + decay)),
            steps);
    job.differ(steps, "the stages keep their proportions, and together fill the run");
  } else if (!steps) {  // LLaMA-Factory's default: two thirds of what follows the warmup.
    const double share = warmup < 1 ? warmup : total > warmup ? warmup / total : 0;
    job.set("decay-share", strf("{:.15g}%", 200 * (1 - share) / 3), name);
  } else if (!job.given().given("decay-share")) {
    job.differ(steps,
               "the run's steps are not known yet, so the rate falls over their last 20 %; pass "
               "--decay-share PERCENT");
  }
  if (const Node& shape = arguments.take("decay_type"); job.text(shape) != "linear") {
    job.differ(shape ? shape : name,
               strf("the decay is linear here, not {}", job.text(shape, "cosine")));
  }
}

void translate_schedule(Translation& job, const TrainerDefaults& defaults) {
  const Node& name = job.take("lr_scheduler lr_scheduler_type");
  const std::string schedule = job.choose(name, kScheduleNames, defaults.schedule);
  job.set("schedule", schedule);
  if (is_among("rex one_cycle", name.text)) {
    job.differ(name, strf("Yeto has no such schedule, and uses {}", schedule));
  }
  const Node& written = job.take("lr_scheduler_kwargs");  // A map, or JSON text.
  Node arguments = parse_document(written.text, written.place.file).value_or(written);
  if (!written.text.empty()) {
    for (Node& argument : arguments.children) {
      argument.place = written.place;
      argument.path = written.path;
    }
  }
  const double rate = number_of(job.value("inner-lr")).value_or(0);
  double ratio = 0;
  if (schedule == "cosine") {
    ratio = job.number(job.take("cosine_min_lr_ratio"), 0);
    ratio = job.number(arguments.take("min_lr_rate"), ratio);
    if (const Node& lowest = arguments.take("min_lr")) {
      ratio = job.number(lowest, 0) / rate;
    }
  } else if (name.text == "polynomial") {
    ratio = job.number(arguments.take("lr_end"), 1e-7) / rate;
  } else if (schedule == "wsd") {
    ratio = job.number(arguments.take("min_lr_ratio"), 0);
    translate_decay(job, name, arguments);
  }
  job.set("min-lr-ratio", schedule == "constant" ? "" : strf("{}", ratio), arguments);
  // Transformers gives these schedules no arguments.
  const bool takes_none = is_among("constant constant_with_warmup", name.text);
  job.close(arguments, {takes_none ? "*" : "", {}, kScheduleDifferences});
  if (name.text == "constant") {
    job.set("warmup-steps", "0");
  } else {
    translate_warmup(job, defaults.conventions == "axolotl");
  }
}

// Transformers requires the file's rates, betas and warmup steps to equal those of the config.
// True if the file has a schedule, which replaces that of the config.
bool translate_deepspeed(Translation& job, const TrainerDefaults& defaults) {
  const Node& node = job.root().find("deepspeed");
  const Result<Node> file = node.is_on() && !node.is_map() ? job.read_document(node.text) : node;
  if (!file) {
    job.differ(job.take("deepspeed"),
               "the file cannot be read, so an optimizer or schedule in it is not used");
    return false;
  }
  const Node& optimizer = file->find("optimizer");
  const Node& scheduler = file->find("scheduler");
  const std::string& schedule = scheduler.find("type").text;
  if ((optimizer && !is_among("adam adamw", plain_name(optimizer.find("type").text))) ||
      (scheduler && !is_among("WarmupLR WarmupDecayLR", schedule))) {
    job.refuse(node,
               "the file has its own optimizer or scheduler; set them in this config, and remove "
               "this key");
  } else if (scheduler) {
    const bool decays = schedule == "WarmupDecayLR";
    job.set("schedule", decays ? "linear" : "constant");
    job.set("min-lr-ratio", decays ? "0" : "");
    translate_warmup(job, defaults.conventions == "axolotl");
    job.classify(job.root(), {"lr_scheduler*"});
    job.differ(node, strf("the file's {} replaces the config's schedule, as in DeepSpeed; its "
                          "warmup is linear here",
                          schedule));
  }
  if (const Node& norm = file->find("gradient_clipping"); norm && norm.text != "auto") {
    job.set("clip", norm.text, norm);
  }
  job.classify(job.root(), {"deepspeed"});
  return is_among("WarmupLR WarmupDecayLR", schedule);
}

}  // namespace

void translate_optimization(Translation& job, const TrainerDefaults& defaults,
                            bool allow_8bit_state) {
  translate_optimizer(job, defaults.optimizer, allow_8bit_state);
  if (!translate_deepspeed(job, defaults)) {
    translate_schedule(job, defaults);
  }
}

}  // namespace yeto::translate
