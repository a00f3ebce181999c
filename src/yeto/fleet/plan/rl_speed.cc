// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/rl_speed.h"

#include <algorithm>
#include <cmath>
#include <cstdint>

#include "yeto/fleet/plan/host_memory.h"
#include "yeto/fleet/plan/island_split.h"
#include "yeto/fleet/plan/megatron.h"
#include "yeto/fleet/plan/rl_merge.h"
#include "yeto/fleet/spec/backends.h"

namespace yeto::fleet {
namespace {

// Tests compare the budget with python/yeto/engines.
constexpr double kSharedFraction = 0.8;
constexpr double kOwnFraction = 0.85;
constexpr double kGpuConcurrency = 256;
constexpr double kCpuConcurrency = 64;
constexpr double kEngineRuntimeBytes = 1.9 * kGb;   // Device context, workspace and usual graphs.
constexpr double kGraphBytes = 2 << 20;             // For each response of the largest batch.
constexpr double kWorkspaceBytes = 512 << 20;       // FlashInfer's, in SGLang.
constexpr double kDeterministicBytes = 1536 << 20;  // What that grows by with --deterministic.
constexpr double kSglangContextBytes = 0.6 * kGb;
constexpr double kServerBytes = 0.9 * kGb;   // A process on a host, or asleep on a GPU.
constexpr double kStatesPerResponse = 5;     // SGLang keeps earlier ones for its prefix cache.
constexpr double kSegmentTokenBytes = 9;     // Id, loss mask and log-prob.
constexpr double kSegmentSampleBytes = 168;  // Its reward, finish reason and versions.
constexpr double kSegmentGroupBytes = 370;   // The header of a prompt's samples.
constexpr double kTeacherSequences = 3;
constexpr double kPassTokensMin = 2048;  // As in python/yeto/rl/trainers/miles.
constexpr double kResponsesMin = 16;     // An engine with a smaller batch wastes most of its GPUs.

double mean_prompt(const Job& job) { return job.priors.rl_prompt_fill * job.rl->prompt_tokens; }
double mean_response(const Job& job) {
  return job.priors.rl_response_fill * job.rl->response_tokens;
}

// `train` has what depends on the device.
Fitted fit_trainer(const Job& job, const Layout& layout, TrainerKind kind, TrainShape train,
                   double usable) {
  const double cards = train.cards;
  const bool native = kind == TrainerKind::kNative;
  train.sharded =
      cards > 1 && (native ? job.train.sharded || layout.fsdp : kind == TrainerKind::kFsdp);
  train.checkpointing = job.train.checkpointing || (!native && job.freedom.checkpointing);
  train.liger = train.liger && !uses_megatron(kind);
  train.kept_layers = 0;
  train.context_parallel = 1;
  train.pass_tokens = train.attended_tokens = 0;
  train.savings = native ? train.savings : Savings{};
  train.cards = uses_megatron(kind) ? 1 : cards;
  // With LoRA the base model is the reference. Miles and verl with FSDP keep theirs on the host.
  const double copy = native ? 4 : kind == TrainerKind::kFsdp ? 0 : train.value_bytes;
  const double reference = job.rl->reference && train.full ? copy * job.model.parameters : 0;
  Fitted out = fit(job.model, train, native ? job.freedom : Freedom{}, usable - reference / cards);
  if (native && job.freedom.checkpointing && job.model.is_known() && out.fits) {
    const double spare = usable - reference / (out.train.sharded ? cards : 1);
    out = fit(job.model, with_fewest_recomputed(job.model, out.train, spare), {}, usable);
  }
  out.train.cards = cards;
  out.memory.terms.push_back({"reference", reference / (out.train.sharded ? cards : 1)});
  if (uses_megatron(kind)) {
    split_for_megatron(job.model, layout, kind, out);
  }
  return out;
}

// Gives a native trainer on GPUs the memory of its part of the longest sample. Returns how many
// times as long its steps take for exchanging and waiting.
double split_samples(const Job& job, double usable, Island& island) {
  Fitted& fitted = island.fitted;
  const MemoryTerm reference = fitted.memory.terms.back();
  const double longest = fitted.train.longest_example();
  const IslandStep step = {std::ceil(job.rl->samples() / job.rl->mini_batches),
                           std::min(longest, mean_prompt(job) + mean_response(job)), longest};
  TrainShape train = fitted.train;
  train.example_tokens = step.mean_tokens;
  const PassLimits limits = {usable - fitted.memory.margin * reference.bytes,
                             job.freedom.checkpointing};
  const std::optional<SplitPlan> split = split_rows(job, island.slot, train, step, limits);
  const bool splits = split && split->gpus > 1;
  if (splits) {
    // Samples that stay whole may need more than a part of the longest.
    TrainShape whole = train;
    whole.pass_tokens = std::max(1.0, split->above_tokens);
    fitted = std::max(fit(job.model, split->largest, {}, usable),
                      fit(job.model, fit_pass(job.model, whole, limits), {}, usable),
                      [](const Fitted& a, const Fitted& b) {
                        return a.memory.total_bytes() < b.memory.total_bytes();
                      });
    fitted.train.attended_tokens = 0;
    fitted.memory.terms.push_back(reference);
  }
  island.long_rows = long_rows_of(job.model, fitted.train, split);
  return splits ? split->step_s / split->computing_s : 1;
}

// What a trainer keeps in the memory of its first machine, also while it has the GPUs.
double trainer_host_bytes(const Job& job, const Island& island, bool cpu) {
  const TrainerKind kind = island.rl.kind;
  const TrainShape& train = island.fitted.train;
  const double machines = island.slot.nodes;
  const bool native = kind == TrainerKind::kNative || kind == TrainerKind::kNativeMegatron;
  const HostUse use = {
      .has_mirrors = !cpu || !native,
      .is_sliced = native && job.train.full && (train.sharded || uses_megatron(kind)),
      .machines = machines,
      .saved_value_bytes = train.value_bytes};
  // A framework's first rank gathers all moments for a cut, before they are staged.
  const double gathered = native ? 0 : island.fitted.memory.margin * 8 * job.exchange.values;
  const bool has_reference = kind == TrainerKind::kFsdp && job.rl->reference && job.train.full;
  const double reference = has_reference ? 4 * job.model.parameters : 0;
  const double offloaded = train.cards * island.long_rows.offloaded_bytes;
  return state_copy_bytes(job, use) + gathered + (reference + offloaded) / machines;
}

TrainerKind kind_of(const config::TrainerChoice& trainer) {
  const bool megatron = trainer.backend == "megatron";
  if (trainer.framework == "miles" || trainer.framework == "verl") {
    return megatron ? TrainerKind::kMegatron : TrainerKind::kFsdp;
  }
  return megatron ? TrainerKind::kNativeMegatron : TrainerKind::kNative;
}

Layout with_options_of(const Slot& slot, Layout layout) {
  int* const sizes[] = {&layout.tensor_parallel, &layout.pipeline_parallel,
                        &layout.expert_parallel};
  for (std::size_t i = 0; i < std::size(sizes); ++i) {
    *sizes[i] = std::stoi(slot.option(kLayoutOptions[i].option, std::to_string(*sizes[i])));
  }
  return layout;
}

// What a trainer keeps between rounds.
double state_bytes(MemoryEstimate memory) {
  std::erase_if(memory.terms, [](const MemoryTerm& term) {
    return term.name != "weights" && term.name != "working copy" && term.name != "adapter" &&
           term.name != "reference";
  });
  return memory.total_bytes() - memory.runtime_bytes;
}

// Without Transformer Engine, a rank of Megatron calls its experts one by one in a Python loop.
// This is the time of that loop in one pass over a round's samples.
double expert_loop_seconds(const Job& job, const Layout& layout, double cards) {
  const RlWork& rl = *job.rl;
  const double replicas = cards / layout.tensor_parallel / layout.pipeline_parallel;
  const double tokens = rl.samples() * (mean_prompt(job) + mean_response(job));
  const double pass_tokens = std::max(kPassTokensMin, rl.prompt_tokens + rl.response_tokens);
  const double micro_batches =
      rl.mini_batches * std::ceil(tokens / rl.mini_batches / replicas / pass_tokens);
  const double layers =
      stage_share(job.model, layout) * (job.model.layers - job.model.dense_layers);
  const double calls = layers * job.model.experts / layout.expert_parallel;
  return micro_batches * calls * job.priors.expert_call_s;
}

double train_seconds(const Job& job, const Layout& layout, const Island& island, const Card& card) {
  const RlWork& rl = *job.rl;
  TrainShape train = island.fitted.train;
  train.seq_len = mean_prompt(job) + mean_response(job);
  const double flops_s = train.cards * card.tflops.value_or(0) * 1e12 * island.mfu.value;
  if (flops_s <= 0) {
    return 0;
  }
  const double scoring = (rl.reference ? 1 : 0) + (rl.mini_batches > 1 || rl.distils ? 1 : 0);
  const double token_flops =
      rl.update_epochs * flops_per_token(job.model, train) + scoring * 2 * job.model.active;
  const double passes = rl.update_epochs * (train.checkpointing ? 3 : 2) + scoring;
  // verl's Megatron has Transformer Engine.
  const bool has_loop = uses_megatron(island.rl.kind) && island.rl.backend != "verl";
  return rl.samples() * train.seq_len * token_flops / flops_s +
         (has_loop ? passes * expert_loop_seconds(job, layout, train.cards) : 0);
}

// Per GPU of an engine.
double kv_token_values(const ModelShape& m, double gpus) {
  const double parts = m.kv_rank > 0 ? 1 : std::min(gpus, m.kv_heads);  // A latent vector is whole.
  // The second rule is close to Llama 3 from 8 to 70 billion parameters.
  return m.is_known() ? m.kv_values / parts : 0.75 * std::sqrt(m.parameters) / gpus;
}

std::string gpu_engine(const Job& job) {
  return config::rollout_engine(job.rules.flags().text("rollout-engine", "auto"), "cuda");
}

// The most responses that each of these engines on GPUs is started for.
double engine_batch(const RlWork& rl, const Engines& engines) {
  return rl.concurrency ? std::ceil(*rl.concurrency / engines.count) : kGpuConcurrency;
}

double vocabulary_of(const ModelShape& m) { return m.is_known() ? m.vocabulary : 150e3; }

double deterministic_bytes(const Job& job) {
  return job.rules.flags().on("deterministic") && gpu_engine(job) == "sglang" ? kDeterministicBytes
                                                                              : 0;
}

// Per GPU, beside weights and caches. A response in a graph also has a row of float32 logits.
double engine_runtime_bytes(const Job& job, const Engines& engines) {
  const double more =
      gpu_engine(job) == "hf" ? 0 : std::max(0.0, engine_batch(*job.rl, engines) - kGpuConcurrency);
  return kEngineRuntimeBytes + more * (kGraphBytes + 4 * vocabulary_of(job.model)) +
         deterministic_bytes(job);
}

// What a sleeping server keeps on each GPU. SGLang releases its graphs, but neither their logits
// nor its pool of two adapters. vLLM keeps its graphs.
double asleep_bytes(const Job& job, double batch, double adapter_bytes) {
  const std::string engine = gpu_engine(job);
  if (engine != "sglang") {
    return kServerBytes + (engine == "vllm" ? batch * kGraphBytes : 0);
  }
  return kSglangContextBytes + kWorkspaceBytes + deterministic_bytes(job) +
         4 * batch * vocabulary_of(job.model) + 2 * adapter_bytes;
}

// Of a colocated engine and the teacher beside it.
double servers_asleep_bytes(const Job& job, const Island& island, const Engines& engines) {
  const double adapter =
      job.train.full ? 0 : island.fitted.train.value_bytes * trained_values(job.model, job.train);
  return asleep_bytes(job, engine_batch(*job.rl, engines), adapter / engines.gpus) +
         (job.rl->teacher ? asleep_bytes(job, kTeacherSequences, 0) : 0);
}

// Per device, as in python/yeto/engines/settings.py.
double teacher_bytes(const RlWork& rl, const ModelShape& m, const Island& island, double gpus) {
  constexpr double kScoredLogitBytes = 10;
  const bool cpu = island.slot.gpu == "cpu";
  const double value_bytes = island.fitted.train.value_bytes;
  const double tokens = rl.prompt_tokens + rl.response_tokens;
  const double longest = value_bytes * kv_token_values(m, gpus) * tokens +
                         kStatesPerResponse * 4 * m.state_values / gpus;
  const double logits = kScoredLogitBytes * (cpu ? 256 : 2048) * vocabulary_of(m);
  return value_bytes * m.parameters / gpus + kTeacherSequences * longest + logits +
         (cpu ? kServerBytes : kEngineRuntimeBytes);
}

// Of one response.
double score_seconds(const Job& job, const ModelShape& teacher, const Card& card, double gpus) {
  const double flops_s = gpus * card.tflops.value_or(0) * 1e12 * job.priors.mfu_one_node;
  return flops_s > 0 ? (mean_prompt(job) + mean_response(job)) * 2 * teacher.active / flops_s : 0;
}

// One server uses all of the island's devices.
void size_teacher(const Job& job, const Card& card, double usable, Island& island) {
  const ModelShape teacher = job.rl->island_teacher.value_or(job.model);
  const bool cpu = island.slot.gpu == "cpu";
  Engines server{.count = 1, .gpus = cpu ? 1 : std::max(1, island.slot.count)};
  const double bytes = teacher_bytes(*job.rl, teacher, island, server.gpus);
  server.reserved_bytes = bytes;
  server.memory.margin = 1;
  server.memory.runtime_bytes = cpu ? kServerBytes : kEngineRuntimeBytes;
  server.memory.terms = {{"teacher", bytes - server.memory.runtime_bytes}};
  server.responses_at_once = kTeacherSequences;
  server.response_s = score_seconds(job, teacher, card, server.gpus);
  island.fitted.fits = server.fits = bytes <= usable;
  island.fitted.memory = server.memory;
  island.host_need_gb = server.gpus * kServerBytes / kGb;
  island.refusal.clear();
  island.rl = {.role = RlRole::kTeacher, .engines = server, .peak_bytes = bytes};
}

// `out` comes with count, gpus and reserved_bytes. The buffer hands out `rounds_open` rounds ahead.
Engines size_engines(const Job& job, const Island& island, Engines out, double rounds_open) {
  const RlWork& rl = *job.rl;
  const ModelShape& m = job.model;
  const bool cpu = island.slot.gpu == "cpu";
  const double value_bytes = island.fitted.train.value_bytes;
  const double adapter = job.train.full ? 0 : trained_values(m, job.train);
  const double count = out.count;
  const double gpus = out.gpus;
  const double weights = value_bytes * (m.parameters + adapter) / gpus;
  out.kv_token_bytes = value_bytes * kv_token_values(m, gpus);
  const double open = rl.samples() * rounds_open;
  const double usual = cpu || gpu_engine(job) == "hf" ? kCpuConcurrency : kGpuConcurrency;
  const double wanted = std::ceil(std::min(open, rl.concurrency.value_or(count * usual)) / count);
  const double state = kStatesPerResponse * 4 * m.state_values / gpus;
  const double longest = state + out.kv_token_bytes * (rl.prompt_tokens + rl.response_tokens);
  out.memory.margin = 1;
  out.memory.runtime_bytes = cpu ? kServerBytes : engine_runtime_bytes(job, out);
  const double teacher = rl.teacher ? teacher_bytes(rl, *rl.teacher, island, gpus) : 0;
  const double cache = out.reserved_bytes - weights - teacher - out.memory.runtime_bytes;
  out.fits = cache >= longest;
  out.kv_needed_bytes = wanted * longest;
  out.memory.terms = {{"weights", weights},
                      {"KV cache", std::clamp(cache, longest, out.kv_needed_bytes)}};
  if (rl.teacher) {
    out.memory.terms.push_back({"teacher", teacher});
  }
  const double mean = state + out.kv_token_bytes * (mean_prompt(job) + mean_response(job));
  out.responses_at_once = std::clamp(std::floor(cache / mean), 1.0, wanted);
  out.cramped = !cpu && out.responses_at_once < std::min(wanted, kResponsesMin);
  return out;
}

// A decoding step reads the weights and every response's KV cache from memory once.
void add_engine_speed(const Job& job, const Card& card, Engines& out) {
  const double gpus = out.gpus;
  const Priors& p = job.priors;
  const double bytes_s = card.bandwidth_gb_s.value_or(0) * kGb * p.rl_bandwidth_used;
  const double flops_s = gpus * card.tflops.value_or(0) * 1e12 * p.mfu_one_node;
  if (bytes_s == 0 || flops_s == 0) {
    return;
  }
  const double layers =
      job.model.is_known() ? job.model.layers : 4 * std::cbrt(job.model.parameters / 1e7);
  const double all_reduce_s = card.link == "nvlink" ? p.rl_all_reduce_s : p.rl_all_reduce_pcie_s;
  out.step_s = out.memory.terms.front().bytes / bytes_s +
               layers * (p.rl_layer_s + 2 * std::log2(gpus) * all_reduce_s);
  const double compute_s = 2 * job.model.active / flops_s;
  const double mean_context = mean_prompt(job) + mean_response(job) / 2;
  const double cache_s = out.kv_token_bytes * mean_context / bytes_s;
  out.resume_s = mean_context * compute_s;
  out.response_s = mean_prompt(job) * compute_s + mean_response(job) * std::max(cache_s, compute_s);
  if (const std::optional<ModelShape>& teacher = job.rl->teacher) {
    out.response_s += score_seconds(job, *teacher, card, gpus);
  }
}

// What a colocated teacher moves from each GPU to the host for the trainer's turn.
double teacher_weight_bytes(const RlWork& rl, const Island& island) {
  const double parameters = rl.teacher ? rl.teacher->parameters : 0;
  return island.fitted.train.value_bytes * parameters / island.rl.engines.gpus;
}

// Per round, for an engine that has `responses` of `rounds` rounds. The longest response ends last,
// and those that do not fit the batch wait for a place. Each new version clears the KV cache.
double generate_seconds(const Job& job, const Engines& engines, double responses, double rounds,
                        double age) {
  const double waiting = std::max(0.0, responses / engines.responses_at_once - 1);
  const double steps = job.rl->response_tokens + waiting * mean_response(job);
  const double mean_batch = responses * mean_response(job) / steps;
  const double interrupted = age > 0 ? mean_batch : 0;
  return (steps * engines.step_s + responses * engines.response_s) / rounds +
         interrupted * engines.resume_s;
}

struct RoundTimes {
  double generate_s = 0;
  double train_s = 0;
  double release_s = 0;
  double round_s = 0;  // 0: unknown.
};

// Who merges each version of the adapter into the model.
enum class Merger : std::uint8_t { kNobody, kTrainer, kEngines };

Merger merger_of(const Job& job, const RoundBytes& bytes) {
  const FlagValues& flags = job.rules.flags();
  if (job.train.full) {
    return Merger::kNobody;
  }
  if (bytes.release != "adapter") {
    return Merger::kTrainer;
  }
  return serves_adapter(gpu_engine(job), flags, job.rules.model()) ? Merger::kNobody
                                                                   : Merger::kEngines;
}

// `servers` are the islands that generate for this trainer.
RoundTimes round_times(const Job& job, const RlFigures& plan, const Island& trainer,
                       std::span<const Island* const> servers, const Island* teacher) {
  const Priors& p = job.priors;
  const RoundBytes& bytes = plan.bytes;
  const bool takes_turns = plan.placement == "colocated";
  const double age = job.rl->policy_age;
  // Rounds that are being generated. With separate devices, one more is being trained meanwhile.
  const double at_once = takes_turns ? 1 + age : std::max(1.0, age);
  const auto transfer = [&](double size, double bit_s) { return 8 * size / (p.link_used * bit_s); };
  double engines = 0;
  bool known = trainer.fitted.fits && trainer.rl.train_s > 0 && !servers.empty();
  for (const Island* server : servers) {
    engines += server->rl.engines.count;
    known = known && server->fitted.fits && server->rl.engines.step_s > 0;
  }
  if (teacher != nullptr) {
    known = known && teacher->fitted.fits && teacher->rl.engines.response_s > 0;
  }
  if (!known) {
    return {};
  }
  // Colocated engines get the weights through memory, and the release is written in the background.
  const double written_s = bytes.weights / p.rl_release_bytes_s;
  const double files_s = takes_turns ? bytes.weights / p.rl_handover_bytes_s : written_s;
  const double responses = std::ceil(at_once * job.rl->samples() / engines);
  RoundTimes out{.train_s = trainer.rl.train_s + p.rl_round_s};
  const Merger merger = merger_of(job, bytes);
  double load_s = 0;
  double merge_s = 0;  // Engines on their own GPUs generate meanwhile, but with the old version.
  for (const Island* server : servers) {
    const Engines& own = server->rl.engines;
    const double swapped = trainer.rl.offloaded_bytes + own.memory.terms.front().bytes +
                           teacher_weight_bytes(*job.rl, *server);
    const double swap_s = takes_turns ? 2 * swapped / p.rl_swap_bytes_s : 0;
    out.generate_s = std::max(out.generate_s, generate_seconds(job, own, responses, at_once, age));
    double merged_files_s = 0;  // Writing the merged model, and again loading it.
    if (merger == Merger::kEngines) {
      merged_files_s = server->fitted.train.value_bytes * job.model.parameters /
                       (takes_turns ? p.rl_handover_bytes_s : p.rl_release_bytes_s);
      merge_s = std::max(merge_s, merge_seconds(job, *server) + merged_files_s);
    }
    load_s = std::max(
        load_s, files_s + merged_files_s + swap_s +
                    transfer(takes_turns ? 0 : bytes.release_down, server->store.link.down_bit_s) +
                    transfer(bytes.samples, server->store.link.up_bit_s));
  }
  if (teacher != nullptr) {  // It serves all trainers.
    const double score_s = plan.trainers * job.rl->samples() * teacher->rl.engines.response_s;
    out.generate_s = age == 0 ? out.generate_s + score_s : std::max(out.generate_s, score_s);
  }
  const double upload_s = transfer(bytes.release_up, trainer.store.link.up_bit_s);
  const double export_s = files_s + (merger == Merger::kTrainer ? merge_seconds(job, trainer) : 0);
  const double publish_s = export_s + (takes_turns ? 0 : upload_s) +
                           transfer(bytes.samples, trainer.store.link.down_bit_s);
  out.release_s =
      std::max(publish_s + merge_s + load_s, written_s + upload_s - out.generate_s - out.train_s);
  out.round_s =
      takes_turns || age == 0
          ? out.generate_s + out.train_s + out.release_s
          : std::max({out.train_s + publish_s, out.generate_s + load_s / age, merge_s + load_s});
  return out;
}

// Adds the price of a trainer's releases and samples.
void add_store_traffic(const Island& trainer, std::span<const Island* const> servers,
                       const Island* teacher, double rounds_h, RlFigures& out) {
  const auto usd_h = [&](double bytes, std::optional<double> usd_gb) {
    out.prices_known = out.prices_known && usd_gb.has_value();
    return rounds_h * bytes / kGb * usd_gb.value_or(0);
  };
  out.releases_usd_h += usd_h(out.bytes.release_up, trainer.store.up_usd_gb);
  out.samples_usd_h += usd_h(out.bytes.samples, trainer.store.down_usd_gb);
  for (const Island* server : servers) {
    out.releases_usd_h += usd_h(out.bytes.release_down, server->store.down_usd_gb);
    const double share = out.bytes.samples / static_cast<double>(servers.size());
    out.samples_usd_h += usd_h(share, server->store.up_usd_gb);
    if (teacher != nullptr) {  // Requests and scores are each about as large as the samples.
      for (const Island* end : {server, teacher}) {
        out.samples_usd_h +=
            usd_h(share, end->store.up_usd_gb) + usd_h(share, end->store.down_usd_gb);
      }
    }
  }
}

// A trainer on another machine sends its cuts to the head, which copies them to its store.
void add_cut_traffic(const Job& job, const Island& trainer, double round_s, RlFigures& out) {
  constexpr double kBytesPerRoundTrip = 4 << 20;
  if (trainer.slot.cloud == "local") {
    return;
  }
  const Link& link = trainer.pace.link;
  const double bytes = job.snapshot_bytes();
  const double upload_s = bytes * (8 / link.up_bit_s + link.round_trip_s / kBytesPerRoundTrip);
  const std::optional<double> rounds = job.rl->cut_every_rounds;
  const double every_s = rounds ? *rounds * round_s : job.copies.snapshot_every_s;
  const double cuts_h = kHour / std::max({every_s, round_s, upload_s});
  out.cuts_h += cuts_h;
  out.sync_usd_h += cuts_h * trainer.cut_usd;
  out.checkpoint_usd_h += cuts_h * bytes / kGb * head_upload_usd_gb(job);
  out.prices_known = out.prices_known && trainer.egress_known;
}

}  // namespace

void size_for_rl(const Job& job, RlRole role, const Layout& layout, Island& island) {
  const Slot& slot = island.slot;
  static const Card unknown;
  const Card& card = slot.gpu.empty() ? unknown : *catalogue().card(slot.gpu);
  const bool cpu = slot.gpu == "cpu";
  const bool shared = role == RlRole::kBoth && layout.rollout_gpus == 0;
  const double usable = island.memory_gb ? usable_bytes(island) : HUGE_VAL;
  if (role == RlRole::kTeacher) {
    size_teacher(job, card, usable, island);
    return;
  }
  const config::TrainerChoice& trainer =
      job.rules.check(slot, layout_flags({}, layout), role != RlRole::kRollout);
  island.refusal = trainer.refusal ? trainer.refusal->what : "";
  RlUse& use = island.rl = {.role = role, .kind = kind_of(trainer), .backend = trainer.framework};
  const int devices = role == RlRole::kRollout || shared ? slot.count : layout.rollout_gpus;
  const int gpus = cpu ? 1 : layout.engine_gpus;
  Engines asked{.count = cpu ? 1 : std::max(1, devices / gpus), .gpus = gpus};
  const double asleep = shared && !cpu ? servers_asleep_bytes(job, island, asked) : 0;
  island.long_rows = {};
  double trainer_bytes = 0;
  double host = 0;
  if (use.trains()) {
    TrainShape train = island.fitted.train;
    // An earlier layout may have turned it off.
    train.liger = !cpu && job.kernels != "native" && job.kernels != "plain";
    train.savings = savings_on(job, card);
    train.cards = cpu ? slot.nodes : slot.nodes * std::max(1, slot.count - layout.rollout_gpus);
    const Layout own_layout = with_options_of(slot, layout);
    island.fitted = fit_trainer(job, own_layout, use.kind, train, usable - asleep);
    const bool may_split = use.kind == TrainerKind::kNative && card.device == "cuda" &&
                           job.model.is_known() && island.memory_gb;
    const double slowdown = may_split ? split_samples(job, usable - asleep, island) : 1;
    use.train_s = slowdown * train_seconds(job, own_layout, island, card);
    host = trainer_host_bytes(job, island, cpu);
    trainer_bytes = use.peak_bytes = island.fitted.memory.total_bytes() + (cpu ? host : 0);
  }
  if (role != RlRole::kTrainer) {
    const double fraction =
        job.rl->memory_fraction.value_or(shared ? kSharedFraction : kOwnFraction);
    // Of a trainer that has left the GPU, only its device context stays.
    const double left = shared ? island.fitted.memory.runtime_bytes : 0;
    const double reserved =
        cpu ? usable - trainer_bytes
            : std::min(fraction * kGb * island.memory_gb.value_or(0), usable - left);
    asked.reserved_bytes = reserved;
    use.engines = size_engines(job, island, asked, 1 + job.rl->policy_age);
    add_engine_speed(job, card, use.engines);
    const double engine_bytes = use.engines.memory.total_bytes();
    const double claimed = std::max(reserved, engine_bytes);
    use.peak_bytes = cpu      ? trainer_bytes + engine_bytes
                     : shared ? std::max(trainer_bytes + asleep, left + claimed)
                              : std::max(trainer_bytes, claimed);
    if (shared && !cpu) {
      use.offloaded_bytes = state_bytes(island.fitted.memory);
      // An engine with adapters sleeps in host memory. Two versions of a whole model pass through
      // it.
      const RoundBytes release = round_bytes(job, island);
      host += devices * (use.offloaded_bytes + teacher_weight_bytes(*job.rl, island)) +
              (release.release == "adapter" ? devices * use.engines.memory.terms.front().bytes
                                            : 2 * release.weights);
    }
    island.fitted.memory = use.trains() ? island.fitted.memory : use.engines.memory;
  }
  island.fitted.fits = island.refusal.empty() && (role == RlRole::kTrainer || use.engines.fits) &&
                       (cpu || shared ? use.peak_bytes : trainer_bytes) < usable + 1;
  island.host_need_gb = (host + (cpu ? 1 : slot.count) * (shared ? 2 : 1) * kServerBytes) / kGb;
}

RoundBytes round_bytes(const Job& job, const Island& trainer) {
  const RlWork& rl = *job.rl;
  const double value_bytes = trainer.fitted.train.value_bytes;
  const bool bf16 = value_bytes == 2 && job.dtype != "fp16";
  const bool automatic = rl.release == "auto";
  RoundBytes out;
  if (automatic ? !job.train.full : rl.release == "adapter") {
    out = {.release = "adapter", .weights = 4 * trained_values(job.model, job.train)};
  } else if (automatic ? bf16 : rl.release == "delta") {
    out = {.release = "delta", .weights = 2 * job.model.parameters};
  } else {
    out = {.release = "full", .weights = value_bytes * job.model.parameters};
  }
  const bool delta = out.release == "delta";
  out.release_down = delta ? job.priors.rl_delta_share * out.weights : out.weights;
  out.release_up = out.release_down + (delta ? out.weights / rl.full_release_every : 0);
  out.samples = rl.prompts * kSegmentGroupBytes +
                rl.samples() * (kSegmentSampleBytes + (kSegmentTokenBytes + (rl.distils ? 4 : 0)) *
                                                          (mean_prompt(job) + mean_response(job)));
  return out;
}

RlFigures rl_figures(const Job& job, const Layout& layout, std::span<const Island* const> islands) {
  const Island* const teacher = islands.back()->rl.teaches() ? islands.back() : nullptr;
  islands = islands.first(islands.size() - (teacher == nullptr ? 0 : 1));
  const auto trainers = static_cast<std::size_t>(
      std::ranges::count_if(islands, [](const Island* one) { return one->rl.trains(); }));
  const bool decoupled = trainers < islands.size();
  RlFigures out{.layout = layout,
                .placement = decoupled                 ? "decoupled"
                             : layout.rollout_gpus > 0 ? "partitioned"
                                                       : "colocated",
                .trainers = static_cast<int>(trainers),
                .bytes = round_bytes(job, *islands.front())};
  const RlWork& rl = *job.rl;
  if (rl.policy_age != rl.default_age(out.placement == "colocated")) {
    out.layout.policy_age = rl.policy_age;
  }
  std::vector<std::vector<const Island*>> servers(trainers);
  for (std::size_t seat = decoupled ? trainers : 0; seat < islands.size(); ++seat) {
    servers[seat % trainers].push_back(islands[seat]);
  }
  // Exchanges per round. Strict islands need two for each optimizer step, and two more.
  const double steps =
      job.exchange.lockstep ? 2 * (job.rl->mini_batches * job.rl->update_epochs + 1) : 1;
  std::vector<Pace> paces;
  RoundTimes slowest;
  for (std::size_t seat = 0; seat < trainers; ++seat) {
    const RoundTimes times = round_times(job, out, *islands[seat], servers[seat], teacher);
    if (times.round_s == 0) {
      return out;
    }
    slowest = times.round_s > slowest.round_s ? times : slowest;
    paces.push_back({.step_s = times.round_s / steps, .link = islands[seat]->pace.link});
  }
  out.generate_s = slowest.generate_s;
  out.train_s = slowest.train_s;
  out.release_s = slowest.release_s;
  // A single trainer sends its weights to the syncer only at the end.
  const Together together =
      trainers > 1 ? train_together(paces, job.exchange, job.priors) : Together{};
  const bool lockstep = trainers > 1 && job.exchange.lockstep;
  const double round_s = lockstep ? together.interval_s * steps : slowest.round_s;
  out.sync_s = round_s - slowest.round_s;
  out.rounds_h = kHour / round_s;
  out.checkpoint_usd_h = trainers > 1 ? checkpoint_usd_h(job, together.interval_s) : 0;
  for (std::size_t seat = 0; seat < trainers; ++seat) {
    const Island& trainer = *islands[seat];
    add_store_traffic(trainer, servers[seat], teacher,
                      lockstep ? out.rounds_h : kHour / (steps * paces[seat].step_s), out);
    add_cut_traffic(job, trainer, round_s, out);
    if (trainers > 1) {
      out.sync_bytes_h += together.shares[seat].merges_h * job.exchange.bytes_both();
      out.sync_usd_h += together.shares[seat].merges_h * trainer.egress_usd;
      out.prices_known = out.prices_known && trainer.egress_known;
    }
  }
  return out;
}

}  // namespace yeto::fleet
