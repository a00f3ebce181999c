// SPDX-License-Identifier: Apache-2.0
// The automatic values of RL: lengths, number format, engine, backend and merges.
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
constexpr double kUnknownContext = 1 << 20;
// Claude Code's first request has up to 21,000 tokens, and a hundred turns add as many again.
constexpr std::int64_t kAgentTokens = 32768;
constexpr std::int64_t kOtherPartTokens = 1024;  // What a default leaves of the context.

// The command that a plan prints leaves these to the launch.
void set_length(Draft& run, FlagName flag, std::int64_t tokens) {
  run.flags().set(flag, {std::to_string(tokens), "", run.facts.only_plans ? "default" : "rule"});
}

// Nobody knows beforehand whether an agent has a long prompt or a long response. So each limit may
// take most of the context, and --seq-len bounds their sum.
void choose_agent_lengths(Draft& run, std::int64_t context) {
  const FlagValues& flags = run.flags();
  context -= flags.has("teacher") ? 1 : 0;  // A teacher needs one position more.
  context = flags.given("seq-len") ? std::min(context, flags.integer("seq-len")) : context;
  std::int64_t sum = 0;
  for (const FlagName flag : FlagNames{"rollout-max-prompt-len", "rollout-max-response-len"}) {
    const std::int64_t wanted = std::min(kAgentTokens, context - kOtherPartTokens);
    if (!flags.given(flag) && wanted > flags.integer(flag)) {
      set_length(run, flag, wanted);
      run.notes.push_back(
          strf("--{} {}: an episode has several turns; lower it for short ones, since the plan's "
               "time and memory follow it",
               std::string(flag), wanted));
    }
    sum += flags.integer(flag);
  }
  if (!flags.given("seq-len")) {
    set_length(run, "seq-len", std::min(sum, context));
  }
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

// Agents and models that reason need longer sequences, and none is longer than the model's context.
void choose_rl_lengths(Draft& run) {
  const FlagValues& flags = run.flags();
  if (!run.facts.model) {
    return;
  }
  auto [model, thinks] = *run.facts.model;
  const auto context = static_cast<std::int64_t>(
      number_of(model["model.max_position_embeddings"]).value_or(kUnknownContext));
  if (config::is_multi_turn(flags)) {
    choose_agent_lengths(run, context);
    return;
  }
  if (flags.given("seq-len")) {
    return;
  }
  const std::int64_t prompt = flags.integer("rollout-max-prompt-len");
  const std::int64_t response = flags.integer("rollout-max-response-len");
  if (thinks && !flags.given("rollout-max-response-len") && prompt + kThinkingTokens <= context) {
    set_length(run, "rollout-max-response-len", kThinkingTokens);
    set_length(run, "seq-len", prompt + kThinkingTokens);
    run.notes.push_back(strf("--rollout-max-response-len {}: the model reasons before it answers",
                             kThinkingTokens));
  } else if (flags.given("rollout-max-prompt-len") && prompt > context && response < context) {
    set_length(run, "rollout-max-prompt-len", context - response);
    set_length(run, "seq-len", context);
  }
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
  if (!values.given("grace-ms")) {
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
