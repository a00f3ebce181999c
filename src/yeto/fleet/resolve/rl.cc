// SPDX-License-Identifier: Apache-2.0
// The automatic values of RL: response length, number format, engine, backend and merges.
#include "yeto/base/words.h"
#include "yeto/config/agents.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/plan/rl_merge.h"
#include "yeto/fleet/resolve/rules.h"
#include "yeto/fleet/shape/gpu_support.h"
#include "yeto/fleet/spec/backends.h"
#include "yeto/fleet/spec/rl_rules.h"

namespace yeto::fleet {
namespace {

constexpr int kThinkingTokens = 8192;
// verl's 8B recipes give one turn 1,024 to 2,048 tokens, and ReTool gives an episode 16,384.
constexpr int kAgentTokens = 4096;
constexpr int kThinkingAgentTokens = 16384;

// As many of `tokens` as the model's context holds after the prompt; all if that is unknown.
std::int64_t fitting(std::int64_t tokens, const FlagValues& flags, config::Facts facts) {
  const std::optional<double> context = number_of(facts["model.max_position_embeddings"]);
  const double prompt = flags.number("rollout-max-prompt-len");
  return context && *context < prompt + static_cast<double>(tokens)
             ? static_cast<std::int64_t>(std::max(0.0, *context - prompt))
             : tokens;
}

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

// True also for a fleet that the planner has yet to choose.
bool has_only_cuda(const std::string& fleet) {
  return std::ranges::all_of(parse_fleet(fleet).fleet.slots, [](const Slot& slot) {
    return std::ranges::all_of(choices_of(slot),
                               [](const Slot& one) { return slot_device(one).name == "cuda"; });
  });
}

// The run stores the choice, so the plan, the installation and all islands have the same engine.
void choose_engine_for_adapter(Draft& run, config::Facts model) {
  const FlagValues& flags = run.flags();
  const auto is_set = [&](FlagName flag) { return flags.has(flag); };
  // These flags are written for SGLang, unless the engine is named.
  const FlagNames for_one_engine = {"rollout-url", "rollout-python", "rollout-engine-arg",
                                    "teacher-url"};
  if (flags.text("rollout-engine") != "auto" || flags.text("device") == "cpu" ||
      std::ranges::any_of(for_one_engine, is_set) || !serves_adapter("hf", flags, {}) ||
      !has_only_cuda(flags.text("rl-rollout-fleet", flags.text("gpu"))) ||
      !has_only_cuda(flags.text("teacher-island")) || serves_adapter("sglang", flags, model) ||
      !serves_adapter("vllm", flags, model)) {
    return;
  }
  model["@device"] = "cuda";
  if (config::broken_rules("engine", with_flags(flags, {{"rollout-engine", "vllm"}}), model)
          .empty()) {
    run.set("rollout-engine", "vllm");
    run.notes.emplace_back(
        "--rollout-engine auto -> vllm: SGLang would need every version of this adapter merged "
        "into the model");
  }
}

}  // namespace

// Episodes with several turns and models that reason need longer responses.
void choose_response_length(Draft& run) {
  FlagValues& flags = run.flags();
  if (!run.facts.model || flags.given("rollout-max-response-len") || flags.given("seq-len")) {
    return;
  }
  const auto& [model, thinks] = *run.facts.model;
  const bool is_agent = config::is_multi_turn(flags);
  const std::int64_t wanted = !is_agent ? kThinkingTokens
                              : thinks  ? kThinkingAgentTokens
                                        : kAgentTokens;
  const std::int64_t tokens = fitting(wanted, flags, model);
  if (is_agent ? tokens < flags.integer("rollout-max-response-len") : !thinks || tokens < wanted) {
    return;
  }
  // The command that a plan prints leaves both to the launch.
  const char* const origin = run.facts.only_plans ? "default" : "rule";
  flags.set("rollout-max-response-len", {std::to_string(tokens), "", origin});
  flags.set("seq-len",
            {std::to_string(flags.integer("rollout-max-prompt-len") + tokens), "", origin});
  run.notes.push_back(
      strf("--rollout-max-response-len {}: {}{}", tokens,
           is_agent ? "an episode has several turns" : "the model reasons before it answers",
           is_agent && thinks ? ", and the model reasons in each" : ""));
}

// The backend and the packages depend on --dtype and --rollout-engine, and the machine that
// launches cannot see the GPUs.
void adapt_rl_to_gpus(Draft& run) {
  const FlagValues& flags = run.flags();
  if (!run.facts.model) {
    return;
  }
  const Card* const trainer = gpu_without_bf16(flags.text("gpu"));
  if (trainer != nullptr && flags.text("dtype") == "auto") {
    const bool overflows = overflows_fp16(flags, run.facts.model->facts);
    run.set("dtype", overflows ? "fp32" : "fp16");
    run.notes.push_back(
        overflows ? float32_note(*trainer)
                  : strf("--dtype auto -> fp16: {} does not support bf16", trainer->name));
  }
  const Card* engine =
      flags.has("rl-rollout-fleet") ? gpu_without_bf16(flags.text("rl-rollout-fleet")) : trainer;
  if (engine == nullptr) {
    engine = gpu_without_bf16(flags.text("teacher-island"));
  }
  if (engine != nullptr && flags.text("rollout-engine") == "auto" && !flags.has("rollout-url") &&
      !flags.has("rollout-python")) {
    run.set("rollout-engine", "hf");
    run.notes.push_back(strf(
        "--rollout-engine auto -> hf, which is slower than the plan assumes: SGLang has no kernels "
        "for {}",
        engine->name));
  }
  choose_engine_for_adapter(run, run.facts.model->facts);
}

// See docs/rl/islands.md. A single trainer merges once, at the end, and keeps its weights as they
// are.
void set_rl_sync(Draft& run) {
  const FlagValues& values = run.flags();
  const auto set = [&](FlagName flag, const char* text) {
    if (!values.given(flag)) {
      run.set(flag, text);
    }
  };
  const auto any_given = [&](FlagNames flags) {
    return std::ranges::any_of(flags, [&](FlagName flag) { return values.given(flag); });
  };
  const bool alone = count_trainers(values) == 1;
  set("sync-interval-steps", alone ? "1000000" : "0");
  set("data-sharding", "static");
  set("matrix-merge", "avg");
  set("wire-dtype", "f32");
  if (!any_given({"outer-lr", "correction"})) {
    set("outer", "direct");
  }
  if (alone) {
    return;
  }
  if (values.text("rl-sync-mode") == "strict") {
    set("roster", "fixed");
    set("weights", "equal");
    return;
  }
  set("pipeline", "64");  // All fragments at once.
  set("weights", "tokens");
  set("start-quorum", "1");
  // An island that misses a merge loses its round, and waiting for it stops nobody.
  if (!any_given({"grace-ms", "grace-gamma", "grace-tau"})) {
    set("quorum", "all");
  }
}

// Replaces --rl-backend auto by what the check has chosen, unless the trainers may differ in it.
void store_rl_backend(Draft& run, const LearnerCheck& check) {
  const FlagValues& flags = run.flags();
  if (flags.text("rl-backend") != "auto" || check.rl_backend.empty() ||
      flags.integer("external-learners") > 0) {
    return;
  }
  const IslandRules rules(flags);
  std::set<std::string> frameworks;
  for (const Slot& slot : all_machines(run.record, true)) {
    frameworks.insert(rules.check(slot).framework);
  }
  if (frameworks.size() == 1) {
    // The check knows the model, but only the rules know the GPUs.
    run.set("rl-backend", frameworks.contains("native") ? "native" : check.rl_backend);
  }
}

}  // namespace yeto::fleet
