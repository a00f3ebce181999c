// SPDX-License-Identifier: Apache-2.0
// What an RL job needs beyond the training itself, and how it uses its devices. Plain values.
#pragma once

#include <optional>
#include <string>

#include "yeto/fleet/plan/memory.h"
#include "yeto/fleet/spec/island_rules.h"

namespace yeto::fleet {

// How the trainer's ranks share the model: Yeto's own backend, Miles or verl with one of two, or
// Yeto's own backend with Megatron-Core.
enum class TrainerKind { kNative, kFsdp, kMegatron, kNativeMegatron };
constexpr bool uses_megatron(TrainerKind kind) {
  return kind == TrainerKind::kMegatron || kind == TrainerKind::kNativeMegatron;
}

// kUndecided stands for a machine that the search has not given a job yet.
enum class RlRole { kUndecided, kTrainer, kRollout, kBoth, kTeacher };

// The flags that divide an island's devices. They hold for all islands of a run.
struct Layout {
  int rollout_gpus = 0;  // 0: trainer and engines take turns, or are on different islands.
  int engine_gpus = 1;
  int tensor_parallel = 1;
  int pipeline_parallel = 1;
  int expert_parallel = 1;
  bool fsdp = false;    // --shard fsdp, for the native backend.
  bool native = false;  // --rl-backend native, where Miles cannot train the job or does not fit.
  std::optional<int> policy_age = {};  // Set if the placement would otherwise change the age.
};
// The flags that change `from` into `to`.
FlagTexts layout_flags(const Layout& from, const Layout& to);

// Where an object store is. The cloud is empty for a folder, and the region if it is not known.
struct Bucket {
  std::string cloud = {};
  std::string region = {};
};

struct RlWork {
  double prompts = 16;          // Per round and trainer island.
  double responses = 8;         // Per prompt.
  double prompt_tokens = 1024;  // These two are upper limits.
  double response_tokens = 512;
  double mini_batches = 1;
  double update_epochs = 1;
  bool reference = false;  // A KL penalty scores the samples with the base model too.
  int policy_age = 2;      // All placements are compared at this age.
  int colocated_age = 2;   // The age that the flags give a colocated run,
  int separate_age = 2;    // and a run whose engines have their own devices.
  int default_age(bool colocated) const { return colocated ? colocated_age : separate_age; }
  std::optional<double> rounds, concurrency, memory_fraction;
  std::string release = "auto";  // auto, adapter, delta or full
  double full_release_every = 16;
  std::optional<double> cut_every_rounds;  // Else by Copies::snapshot_every_s.
  Bucket store;
  bool distils = false;
  std::optional<ModelShape> teacher;  // Beside each engine, unless it has a server elsewhere.
  std::optional<ModelShape> island_teacher;  // On the last island, which does nothing else.

  RlRole role = RlRole::kBoth;  // That of the islands which make_island() sizes.
  Layout layout;
  bool free_engine = true;    // The planner may choose layout.engine_gpus,
  bool free_parallel = true;  // Megatron's parallel sizes,
  bool free_backend = true;   // and layout.native.
  // Limits of a search: the trainer's GPUs per node and its nodes, and its engines' GPUs. 0: any.
  int actor_gpus = 0;
  int actor_nodes = 0;
  int rollout_gpus = 0;

  double samples() const { return prompts * responses; }
};

// The engines of one island. Bytes are per device.
struct Engines {
  int count = 0;
  int gpus = 1;                  // Of each.
  double reserved_bytes = 0;     // What an engine claims: its share of a GPU.
  MemoryEstimate memory = {};    // What the weights and the KV cache in use take.
  double kv_token_bytes = 0;     // KV cache of one token.
  double kv_needed_bytes = 0;    // For all concurrent responses at their longest.
  double responses_at_once = 0;  // Per engine, as far as the KV cache holds them.
  bool cramped = false;          // The KV cache limits that to a few responses.
  bool fits = false;             // The weights and one response of the greatest length do.
  double step_s = 0;             // A decoding step without its tokens; 0: unknown.
  double response_s = 0;         // What each response adds: its prompt, and its part of the steps.
  double resume_s = 0;           // The repeated prefill of a response that new weights interrupt.
};

// What an island does in an RL run. Its `fitted` is the trainer's, or the engine's if it has none.
struct RlUse {
  RlRole role = RlRole::kUndecided;
  TrainerKind kind = TrainerKind::kNative;
  std::string backend = {};    // native, miles or verl
  double offloaded_bytes = 0;  // Per GPU: what the trainer moves to the host while the engine runs.
  Engines engines = {};
  double peak_bytes = 0;  // Of the fullest device, with trainer and engine.
  double train_s = 0;     // Per round; 0: unknown.

  bool trains() const { return role != RlRole::kRollout && !teaches(); }
  bool teaches() const { return role == RlRole::kTeacher; }
  const char* role_name() const { return trains() ? "trainer" : teaches() ? "teacher" : "rollout"; }
};

}  // namespace yeto::fleet
