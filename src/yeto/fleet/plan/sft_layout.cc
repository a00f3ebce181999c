// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/sft_layout.h"

#include <algorithm>
#include <array>
#include <utility>

#include "yeto/base/words.h"
#include "yeto/fleet/plan/island_split.h"
#include "yeto/fleet/plan/megatron.h"
#include "yeto/fleet/plan/step_time.h"
#include "yeto/fleet/spec/backends.h"

namespace yeto::fleet {
namespace {

// In the order of kLayoutOptions.
constexpr std::array kParallelSizes = {&Layout::tensor_parallel, &Layout::pipeline_parallel,
                                       &Layout::expert_parallel};
constexpr double kLayoutGainMin = 1.02;  // over a layout with fewer stages or smaller groups

double network_bytes_s(const Slot& slot, const Card& card, const Priors& priors) {
  return has_rdma(slot, card) ? priors.rdma_bytes_s : priors.ethernet_bytes_s;
}

// Times are seconds of one GPU for each token.
class StepTimes {
 public:
  StepTimes(const Job& job, const Card& card, const Slot& slot)
      : job_(job), card_(card), slot_(slot) {}

  double compute_s(const TrainShape& train, double mfu) const {
    return flops_per_token(job_.model, train) / (card_.tflops.value_or(1) * 1e12 * mfu);
  }

  // FSDP gathers all weights, idle experts too, for the forward and the backward pass of each
  // micro-batch, and does so while the GPU computes.
  double torch_s(const TrainShape& train, double mfu) const {
    const double tokens = std::min(train.tokens(), tokens_per_gpu(train));
    const double gradients = train.full ? 4 * job_.model.parameters : 0;
    const double gathered =
        (2 * frozen_bytes(job_.model, train) + gradients) * (1 - 1 / train.cards);
    const double bytes_s = collective_bytes_s(slot_, card_, job_.priors);
    return std::max(compute_s(train, mfu) + expert_reads_s(train, tokens),
                    train.sharded ? gathered / bytes_s / tokens : 0);
  }

  double megatron_s(const TrainShape& train, const Layout& layout, double mfu) const {
    const ModelShape& m = job_.model;
    const double tensor = layout.tensor_parallel;
    const double stages = layout.pipeline_parallel;
    const double experts = layout.expert_parallel;
    const double tokens = train.micro_batch * train.seq_len;
    // Each pass has two all-reduces per layer, and two all-to-alls per layer with experts.
    const double moved = 2 * passes(train) * train.value_bytes * m.hidden;
    const double tensor_s = moved * m.layers * 2 * (tensor - 1) / group_bytes_s(tensor);
    const double experts_s = moved * (m.layers - m.dense_layers) * m.experts_used *
                             (1 - 1 / experts) / group_bytes_s(experts);
    // Without Transformer Engine a rank calls its experts one by one, for its part of the tokens.
    const double calls_s = passes(train) * (m.layers - m.dense_layers) * m.experts / experts *
                           job_.priors.expert_call_s * tensor / tokens;
    const double work_s = compute_s(train, mfu) + expert_reads_s(train, tokens * experts / tensor) +
                          tensor_s + experts_s + calls_s;
    const double step_tokens = job_.step_on(train.cards).tokens() / train.cards;
    const double micro_batches = std::max(1.0, step_tokens * tensor * stages / tokens);
    // Stages wait for the longest one, and while the pipeline fills and drains.
    const double waiting = stages * stage_share(m, layout) * (1 + (stages - 1) / micro_batches);
    const double reduced =
        train.full ? (train.value_bytes + 4) * held_share(m, layout) * m.parameters : 0;
    return work_s * waiting + reduced / group_bytes_s(train.cards) / step_tokens;
  }

 private:
  static double passes(const TrainShape& train) { return train.checkpointing ? 3 : 2; }

  // In a step, on a GPU that has any.
  double tokens_per_gpu(const TrainShape& train) const {
    const Batch step = job_.step_on(train.cards);
    return std::max({step.tokens() / train.cards, step.sample_tokens, job_.priors.pass_tokens_min});
  }

  // For each GPU of a group of neighbouring ranks. A machine's GPUs share its network.
  double group_bytes_s(double ranks) const {
    const bool within_machine = slot_.nodes == 1 || slot_.count % static_cast<int>(ranks) == 0;
    const double link = gpu_link_bytes_s(card_, job_.priors);
    const double network = network_bytes_s(slot_, card_, job_.priors) / slot_.count;
    return within_machine ? link : std::min(link, network);
  }
  // Each pass reads every expert from memory once for so many tokens.
  double expert_reads_s(const TrainShape& train, double tokens) const {
    const double bytes = passes(train) * train.value_bytes * job_.model.expert_parameters();
    return bytes / (card_.bandwidth_gb_s.value_or(HUGE_VAL) * kGb) / tokens;
  }

  const Job& job_;
  const Card& card_;
  const Slot& slot_;
};

// `whole` is for the model on one device.
Fitted rank_of(const Job& job, const Layout& layout, Fitted whole, double usable) {
  split_for_megatron(job.model, layout, TrainerKind::kNativeMegatron, whole);
  whole.fits = whole.memory.total_bytes() <= usable;
  return whole;
}

// The backend takes `auto` as gradient checkpointing and one sequence per pass.
Fitted unsplit(const Job& job, const Island& island) {
  TrainShape train = island.fitted.train;
  const double cards = std::exchange(train.cards, 1);
  train.evaluation_tokens = train.evaluation_tokens > 0 ? train.seq_len : 0;
  train.sharded = false;
  train.checkpointing = job.train.checkpointing || job.freedom.checkpointing;
  train.micro_batch = island.slot.has("micro-batch") ? train.micro_batch : job.train.micro_batch;
  train.kappa = {1, 1};
  train.kept_layers = 0;
  train.pass_tokens = 0;
  train.savings = {};
  train.context_parallel = 1;
  train.attended_tokens = job.train.attended_tokens;
  train.fused_loss = false;
  train.expert_kernels = false;
  Fitted out = fit(job.model, train, {}, 0);
  out.train.cards = cards;
  out.memory.runtime_bytes = island.fitted.memory.runtime_bytes;
  return out;
}

// The sizes that slot or flags give, and 0 for those that the planner chooses.
std::array<int, 3> given_sizes(const Job& job, const Island& island) {
  std::array<int, 3> out = job.backend.sizes;
  for (std::size_t i = 0; i < out.size(); ++i) {
    const std::string text = island.slot.option(kLayoutOptions[i].option);
    out[i] = static_cast<int>(number_of(text).value_or(out[i]));
    out[i] = out[i] == 0 && (job.backend.as_written || !island.memory_gb) ? 1 : out[i];
  }
  // Nothing says which tensor parallel sizes would divide such a model.
  out[0] = out[0] == 0 && !job.model.is_known() ? 1 : out[0];
  return out;
}

struct MegatronFit {
  Layout layout;
  Fitted fitted;
  double token_s = HUGE_VAL;
  std::string broken_rule = {};  // if there is no layout with the given sizes
};

// Empty if the island can train the job this way.
std::string backend_refusal(const Job& job, const Island& island, const std::string& backend,
                            const Layout& layout = {}) {
  FlagTexts changes = layout_flags({}, layout);
  changes.push_back({"island-backend", backend});
  const std::optional<FlagError>& refusal = job.rules.check(island.slot, changes).refusal;
  return refusal ? refusal->what : "";
}

// The fastest layout that fits, or else the one that needs least memory.
MegatronFit best_megatron_fit(const Job& job, const Island& island, const StepTimes& times,
                              double mfu) {
  const Fitted whole = unsplit(job, island);
  const int ranks = static_cast<int>(whole.train.cards);
  const std::array<int, 3> given = given_sizes(job, island);
  const double usable = usable_bytes(island);
  MegatronFit out{.layout = {}, .fitted = whole};
  for (Layout layout : megatron_layouts(job.model, {}, ranks)) {
    for (std::size_t i = 0; i < given.size(); ++i) {
      layout.*kParallelSizes[i] = given[i] > 0 ? given[i] : layout.*kParallelSizes[i];
    }
    const bool is_first = out.token_s == HUGE_VAL;
    if (const std::string rule = backend_refusal(job, island, "megatron", layout); !rule.empty()) {
      out.broken_rule = is_first && out.broken_rule.empty() ? rule : out.broken_rule;
      continue;
    }
    const double token_s = times.megatron_s(whole.train, layout, mfu);
    if (out.fitted.fits && kLayoutGainMin * token_s >= out.token_s) {
      continue;
    }
    Fitted fitted = rank_of(job, layout, whole, usable);
    const bool smaller = fitted.memory.total_bytes() < out.fitted.memory.total_bytes();
    if (is_first || fitted.fits || (!out.fitted.fits && smaller)) {
      out = {layout, std::move(fitted), token_s};
    }
  }
  return out;
}

void take_megatron(const Job& job, MegatronFit found, Island& island) {
  const std::array<int, 3> given = given_sizes(job, island);
  for (std::size_t i = 0; i < given.size(); ++i) {
    if (const int size = found.layout.*kParallelSizes[i]; given[i] == 0 && size > 1) {
      island.slot.options[kLayoutOptions[i].option].value = std::to_string(size);
    }
  }
  if (std::exchange(island.backend, "megatron") != "megatron") {
    island.slot.options["backend"].value = "megatron";
  }
  island.layout = found.broken_rule.empty() ? std::optional(found.layout) : std::nullopt;
  island.fitted = std::move(found.fitted);
  island.times.reset();
  island.long_rows = {};
  island.refusal = found.broken_rule;
}

}  // namespace

bool has_rdma(const Slot& slot, const Card& card) {
  const bool full = card.link == "nvlink" && slot.count == card.per_node_max_at(slot.cloud);
  return full && catalogue().cloud(slot.cloud)->fast_network;
}

double collective_bytes_s(const Slot& slot, const Card& card, const Priors& priors) {
  return std::min(gpu_link_bytes_s(card, priors),
                  slot.nodes > 1 ? network_bytes_s(slot, card, priors) : HUGE_VAL);
}

double choose_layout(const Job& job, const Card& card, double assumed_mfu, Island& island) {
  const BackendWish& wish = job.backend;
  const std::string_view only = slot_device(island.slot).backend;
  island.backend = island.slot.option("backend", only.empty() ? wish.name : std::string(only));
  island.refusal = backend_refusal(job, island, island.backend);
  const StepTimes times(job, card, island.slot);
  const TrainShape& train = island.fitted.train;
  const TrainShape& usual = island.times ? island.times->usual : train;
  const double compute_s = times.compute_s(usual, island.mfu.value);
  // An MFU that was measured, or estimated from the passes, includes the waiting.
  const bool is_estimated = island.times && island.times->sets_speed;
  const double torch_s =
      island.mfu.records > 0 || is_estimated ? compute_s : times.torch_s(train, island.mfu.value);
  const bool is_asked = island.backend == "megatron";
  const bool may_switch = wish.may_switch && !wish.as_written && !island.slot.has("backend") &&
                          job.model.is_known() && card.bf16 && island.memory_gb &&
                          (train.sharded || job.model.experts > 0) &&
                          backend_refusal(job, island, "megatron").empty();
  if (card.device == "cuda" && island.refusal.empty() && (is_asked || may_switch)) {
    MegatronFit found = best_megatron_fit(job, island, times, assumed_mfu);
    const double rival_s = is_estimated ? island.times->token_s : torch_s;
    const bool is_better = !island.fitted.fits || kMegatronGainMin * found.token_s < rival_s;
    if (is_asked || (found.fitted.fits && train.cards > 1 && is_better)) {
      const double busy = times.compute_s(found.fitted.train, assumed_mfu) / found.token_s;
      take_megatron(job, std::move(found), island);
      island.mfu = {assumed_mfu, 0};
      island.fitted.fits = island.fitted.fits && island.refusal.empty();
      return busy;
    }
  }
  island.fitted.fits = island.fitted.fits && island.refusal.empty();
  return compute_s / torch_s;
}

}  // namespace yeto::fleet
