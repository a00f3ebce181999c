// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/shape/gpu_support.h"

#include <algorithm>
#include <set>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/plan/rl_merge.h"
#include "yeto/fleet/spec/backends.h"

namespace yeto::fleet {
namespace {

// The first GPU of this fleet that is older than Ampere; null if there is none.
const Card* gpu_without_bf16(const std::string& fleet) {
  for (const Slot& slot : parse_fleet(fleet).fleet.slots) {
    for (const Slot& choice : choices_of(slot)) {
      if (const Card* const gpu = catalogue().card(choice.gpu); gpu != nullptr && !gpu->bf16) {
        return gpu;
      }
    }
  }
  return nullptr;
}

std::string float32_note(const Card& gpu) {
  return strf(
      "--dtype auto -> fp32: {} does not support bf16, and this model can overflow fp16; a newer "
      "GPU is several times as fast",
      gpu.name);
}

// True also for a fleet that the planner has yet to choose.
bool has_only_cuda(const std::string& fleet) {
  return std::ranges::all_of(parse_fleet(fleet).fleet.slots, [](const Slot& slot) {
    return std::ranges::all_of(choices_of(slot),
                               [](const Slot& one) { return slot_device(one).name == "cuda"; });
  });
}

// The run stores the choice, so the plan, the installation and all islands have the same engine.
void choose_engine_for_adapter(FlagValues& flags, std::vector<std::string>& notes) {
  const auto is_set = [&](FlagName flag) { return flags.has(flag); };
  // These flags are written for SGLang, unless the engine is named.
  const FlagNames for_one_engine = {"rollout-url", "rollout-python", "rollout-engine-arg",
                                    "teacher-url"};
  if (flags.text("rollout-engine") != "auto" || flags.text("device") == "cpu" ||
      std::ranges::any_of(for_one_engine, is_set) || !serves_adapter("hf", flags, {}) ||
      !has_only_cuda(flags.text("rl-rollout-fleet", flags.text("gpu"))) ||
      !has_only_cuda(flags.text("teacher-island"))) {
    return;
  }
  const Result<SizedModel> model = size_model(flags);
  if (!model || serves_adapter("sglang", flags, model->facts) ||
      !serves_adapter("vllm", flags, model->facts)) {
    return;
  }
  config::Facts on_gpu = model->facts;
  on_gpu["@device"] = "cuda";
  FlagValues with_vllm = flags;
  with_vllm.set("rollout-engine", {"vllm", "", "rule"});
  if (config::broken_rules("engine", with_vllm, on_gpu).empty()) {
    flags = std::move(with_vllm);
    notes.emplace_back(
        "--rollout-engine auto -> vllm: SGLang would need every version of this adapter merged "
        "into the model");
  }
}

}  // namespace

void adapt_rl_to_gpus(FlagValues& flags, std::vector<std::string>& notes) {
  if (!config::is_rl(flags)) {
    return;
  }
  const Card* const trainer = gpu_without_bf16(flags.text("gpu"));
  if (trainer != nullptr && flags.text("dtype") == "auto") {
    const Result<SizedModel> model = size_model(flags);
    const bool overflows = model && overflows_fp16(flags, model->facts);
    flags.set("dtype", {overflows ? "fp32" : "fp16", "", "rule"});
    notes.push_back(overflows
                        ? float32_note(*trainer)
                        : strf("--dtype auto -> fp16: {} does not support bf16", trainer->name));
  }
  const Card* engine =
      flags.has("rl-rollout-fleet") ? gpu_without_bf16(flags.text("rl-rollout-fleet")) : trainer;
  if (engine == nullptr) {
    engine = gpu_without_bf16(flags.text("teacher-island"));
  }
  if (engine != nullptr && flags.text("rollout-engine") == "auto" && !flags.has("rollout-url") &&
      !flags.has("rollout-python")) {
    flags.set("rollout-engine", {"hf", "", "rule"});
    notes.push_back(strf(
        "--rollout-engine auto -> hf, which is slower than the plan assumes: SGLang has no kernels "
        "for {}",
        engine->name));
  }
  choose_engine_for_adapter(flags, notes);
}

FlagError with_fp16_hint(FlagError error, const Job& job, const Island& island) {
  const Card* const gpu = catalogue().card(island.slot.gpu);
  if (gpu != nullptr && !gpu->bf16 && island.fitted.train.value_bytes == 4 &&
      !job.rules.check(island.slot, {{"dtype", "fp16"}}, island.rl.trains()).refusal) {
    error.hints.emplace_back("--dtype fp16 needs less memory than fp32, but may overflow");
  }
  return error;
}

std::vector<std::string> gpu_support_notes(const ShapeAnswer& answer) {
  const Job& job = answer.request.job;
  const bool overflows = overflows_fp16(job.rules.flags(), job.rules.model());
  std::set<std::string> notes;
  if (overflows && job.dtype == "fp16") {
    notes.insert("this model can overflow fp16; if the loss is not finite, remove --dtype fp16");
  }
  for (const Island& island : answer.plan.islands) {
    const Card* const gpu = catalogue().card(island.slot.gpu);
    if (gpu == nullptr || gpu->device != "cuda") {
      continue;
    }
    if (!gpu->bf16 && overflows && job.dtype == "auto") {
      notes.insert(float32_note(*gpu));
    }
    const bool is_dense = job.model.linear_layers == 0 && !job.model.has_experts();
    if (job.rules.flags().on("torch-compile") && (island.fitted.train.sharded || !is_dense)) {
      notes.insert("--torch-compile has no effect with FSDP, experts or linear attention");
    }
    if (is_unlisted_gpu(gpu->name)) {
      continue;
    }
    const double capability = number_of(gpu->compute_capability).value_or(0);
    if (job.model.delta_rule && capability < 8) {
      notes.insert(strf(
          "linear attention has no fast kernels on {}, and takes more time and memory than planned",
          gpu->name));
    } else if (job.model.delta_rule && capability >= 10) {
      notes.insert(strf("linear attention on {} needs NVIDIA driver 580 or newer", gpu->name));
    }
  }
  return {notes.begin(), notes.end()};
}

}  // namespace yeto::fleet
