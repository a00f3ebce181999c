// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/shape/long_rows.h"

#include <algorithm>
#include <cmath>
#include <optional>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/fleet/plan/context_parallel.h"
#include "yeto/fleet/plan/quantized_base.h"
#include "yeto/fleet/shape/layouts.h"
#include "yeto/fleet/shape/training.h"

namespace yeto::fleet {
namespace {

constexpr int kTriedNodesMax = 8;
constexpr double kTriedLengthStep = 1024;

std::string techniques_text(const LongRows& rows) {
  std::vector<std::string> parts;
  if (rows.gpus > 1) {
    parts.push_back(strf("{} are split over {:.0f} GPUs",
                         rows.above_tokens > 0
                             ? strf("rows of more than {:.0f} tokens", rows.above_tokens)
                             : "all rows",
                         rows.gpus));
  }
  if (rows.is_tiled) {
    parts.emplace_back("the MLP is computed in tiles");
  }
  if (const OffloadedWeights& weights = rows.weights; weights.host_bytes > 0) {
    if (weights.host_bytes > weights.streamed_bytes) {
      parts.emplace_back("only the active denoiser is on the GPU");
    }
    if (weights.streamed_layers > 0) {
      parts.push_back(strf("{:.0f} blocks are streamed from the host", weights.streamed_layers));
    }
    parts.back() +=
        strf(" ({} of weights in host memory per GPU)", human_bytes(weights.host_bytes));
  }
  if (rows.offloaded_layers > 0) {
    parts.push_back(strf("the inputs of {:.0f} layers are offloaded to the host ({} per GPU)",
                         rows.offloaded_layers, human_bytes(rows.offloaded_bytes)));
  }
  std::string out;
  for (const std::string& part : parts) {
    out += strf("{}{}", out.empty() ? "" : "; ", part);
  }
  return out;
}

constexpr const char* kNeedsConfig =
    "without the model's config.json, the plan cannot count on splitting, tiling or offloading "
    "long rows; give --model a folder or a Hub ID that can be read";

bool lacks_config_for_long_rows(const Job& job) {
  return !job.model.is_known() && !job.model.is_diffusion() && job.train.seq_len > kShortRowTokens;
}

bool holds_job(const Island& island) {
  return island.refusal.empty() && island.fitted.fits && island.fits_host();
}

// The same GPUs with these changes of the flags.
bool fits_with(const ShapeAnswer& answer, const Island& island, const FlagTexts& changes) {
  Job job = answer.request.job;
  job.rules = job.rules.with(changes);
  const FlagValues& flags = job.rules.flags();
  std::vector<FlagError> reported_elsewhere;
  Job changed = plan_request(flags, reported_elsewhere).job;
  add_model(flags, answer.model, changed);
  add_batch(flags, answer.data, changed);
  changed.train.image_tokens = job.train.image_tokens;
  changed.train.image_share = job.train.image_share;
  job.train = changed.train;
  job.freedom = changed.freedom;
  job.packs = changed.packs;
  job.exchange.values = changed.exchange.values;
  return holds_job(rent_island(job, island.slot));
}

// Those of the user's settings that keep the job from fitting: one if that is enough, or else all.
std::string automatic_settings(const ShapeAnswer& answer, const Island& island) {
  FlagTexts given;
  for (const FlagName flag :
       FlagNames{"context-parallel", "activation-offload", "weight-offload", "tiled-mlp",
                 "gradient-checkpointing", "shard", "micro-batch-size", "memory-limit"}) {
    if (answer.asked.text(flag, "auto") != "auto") {
      given.push_back({flag, "auto"});
      if (fits_with(answer, island, {given.back()})) {
        return strf("--{} auto", flag);
      }
    }
  }
  std::string out;
  if (given.size() > 1 && fits_with(answer, island, given)) {
    for (const auto& [flag, value] : given) {
      out += strf("{}--{} {}", out.empty() ? "" : " ", flag, value);
    }
  }
  return out;
}

// The planner chooses no tensor parallel size for a model whose blocks it does not know.
std::string megatron_way(const Job& job, const Island& island) {
  if (const std::optional<Island> proposal = proposal_for(job, island);
      proposal && holds_job(*proposal)) {
    return strf("with Megatron-Core as '{}'", proposal->slot.text());
  }
  for (int size = 2; size <= island.slot.count; size *= 2) {
    Slot slot = island.slot;
    slot.options["backend"].value = "megatron";
    slot.options["tp"].value = std::to_string(size);
    if (holds_job(make_island(job, slot, island.offer))) {
      return strf("with Megatron-Core: --island-backend megatron --tensor-parallel {}", size);
    }
  }
  return {};
}

// The fewest GPUs of the same kind that are enough.
std::optional<Slot> more_gpus(const Job& job, const Island& island) {
  const Card* const card = catalogue().card(island.slot.gpu);
  if (card == nullptr || card->device != "cuda" || job.model.is_diffusion()) {
    return std::nullopt;
  }
  Slot slot = island.slot;
  slot.options.erase("type");
  slot.hosts.clear();
  const int most = card->per_node_max_at(slot.cloud);
  while (slot.count < most || (slot.cloud != "local" && 2 * slot.nodes <= kTriedNodesMax)) {
    if (slot.count < most) {
      slot.count = std::min(2 * slot.count, most);
    } else {
      slot.nodes *= 2;
    }
    if (const Island larger = rent_island(job, slot); larger.usd_h && holds_job(larger)) {
      return slot;
    }
  }
  return std::nullopt;
}

// With these other changes; 0 if no length fits.
double longest_length(const ShapeAnswer& answer, const Island& island, const FlagTexts& changes) {
  const TrainShape& train = answer.request.job.train;
  double fitting = 0;
  for (double too_long = std::ceil(train.seq_len / kTriedLengthStep); too_long - fitting > 1;) {
    const double middle = std::floor((fitting + too_long) / 2);
    FlagTexts shorter = changes;
    shorter.push_back({"seq-len", strf("{:.0f}", middle * kTriedLengthStep)});
    (fits_with(answer, island, shorter) ? fitting : too_long) = middle;
  }
  return fitting * kTriedLengthStep;
}

}  // namespace

std::string long_row_lines(const ShapeAnswer& answer) {
  std::string out;
  std::string before;
  const char* const label = answer.request.job.model.is_diffusion() ? "offloading" : "long rows";
  for (std::size_t seat = 0; seat < answer.plan.islands.size(); ++seat) {
    const Island& island = answer.plan.islands[seat];
    const std::string text = techniques_text(island.long_rows);
    if (!text.empty() && island.fitted.fits) {
      out += strf("{:<11}island {}: {}\n", out.empty() ? label : "", seat,
                  text == before ? "the same" : text);
    }
    before = text;
  }
  return out;
}

std::vector<std::string> long_row_notes(const ShapeAnswer& answer) {
  const Job& job = answer.request.job;
  const FlagValues& flags = job.rules.flags();
  std::vector<std::string> out;
  if (lacks_config_for_long_rows(job)) {
    out.emplace_back(kNeedsConfig);
  }
  const double context = std::max(job.model.positions, job.model.extended_positions);
  const double longest = job.train.longest_example() / job.train.sequences;
  if (context > 0 && longest > std::max(context, kShortRowTokens)) {
    out.push_back(strf("the plan has rows of {:.0f} tokens, but the model's context is {:.0f}",
                       longest, context));
  }
  const auto is_whole = [](const Island& one) { return one.times && one.long_rows.gpus == 1; };
  if (number_of(flags.text("context-parallel")).value_or(1) > 1 &&
      std::ranges::any_of(answer.plan.islands, is_whole)) {
    out.emplace_back(
        "--context-parallel has no effect on one GPU, with images or --torch-compile, or for a "
        "model whose rows cannot be split");
  }
  if (flags.text("activation-offload") == "on" && flags.text("gradient-checkpointing") == "off") {
    out.emplace_back("--activation-offload has no effect with --gradient-checkpointing off");
  }
  return out;
}

std::vector<std::string> ways_to_fit(const ShapeAnswer& answer, const Island& island) {
  const Job& job = answer.request.job;
  std::vector<std::string> out;
  if (const std::string settings = automatic_settings(answer, island); !settings.empty()) {
    out.push_back("it fits with " + settings);
  }
  if (const std::string way = megatron_way(job, island); !way.empty()) {
    out.push_back("it fits " + way);
  }
  if (const std::optional<Slot> slot = more_gpus(job, island)) {
    out.push_back(strf("it fits on {} GPUs, as '{}'", slot->nodes * slot->count, slot->text()));
  }
  const bool may_quantize = quantized_in_memory(job.model, job.train).linear == 0;
  const FlagTexts qlora = {{"tuning", "lora"}, {"base-quantization", "nf4"}};
  const std::string with_qlora =
      strf("it fits with {}--base-quantization nf4", job.train.full ? "--tuning lora " : "");
  if (job.train.full && fits_with(answer, island, {{"tuning", "lora"}})) {
    out.emplace_back("it fits with --tuning lora");
  } else if (may_quantize && fits_with(answer, island, qlora)) {
    out.push_back(with_qlora);
  }
  if (job.model.is_diffusion()) {
    const bool samples =
        answer.asked.has("sample-prompt") || answer.asked.text("training-mode", "sft") == "rl";
    if (job.model.denoisers() > 1 && !samples) {
      out.emplace_back("training one denoiser at a time with --denoiser halves the weights");
    }
    return out;
  }
  if (const double length = longest_length(answer, island, {}); length > 0) {
    out.push_back(strf("it fits with --seq-len {:.0f}", length));
  }
  if (const double length = out.empty() && may_quantize ? longest_length(answer, island, qlora) : 0;
      length > 0) {
    out.push_back(strf("{} --seq-len {:.0f}", with_qlora, length));
  }
  return out;
}

FlagError refuse_sft_memory(const ShapeAnswer& answer, const Island& island) {
  FlagError out = plan_error(
      ErrorCode::kNoPlan, strf("the model does not fit {}", island.slot.text()),
      strf("it needs {:.1f} GB per GPU, and {} {:.0f} GB", island.fitted.memory.total_bytes() / kGb,
           answer.asked.given("memory-limit") ? "the limit is" : "the GPU has",
           island.memory_gb.value_or(0)),
      "");
  out.hints = ways_to_fit(answer, island);
  if (lacks_config_for_long_rows(answer.request.job)) {
    out.hints.emplace_back(kNeedsConfig);
  }
  if (answer.request.job.model.is_diffusion()) {
    out.hints.emplace_back("use a larger GPU or a lower --resolution or --num-frames");
  } else if (out.hints.empty()) {
    out.hints.emplace_back("use larger GPUs or a smaller model");
  }
  return out;
}

}  // namespace yeto::fleet
