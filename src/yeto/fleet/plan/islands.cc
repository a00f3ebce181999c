// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/islands.h"

#include <algorithm>
#include <functional>
#include <map>
#include <tuple>
#include <utility>
#include <vector>

#include "yeto/base/words.h"
#include "yeto/fleet/plan/host_memory.h"
#include "yeto/fleet/plan/island_split.h"
#include "yeto/fleet/plan/quantized_base.h"
#include "yeto/fleet/plan/rl_speed.h"
#include "yeto/fleet/plan/sft_layout.h"

namespace yeto::fleet {

struct SizedGpus {
  // All that add_passes() reads, except the model and the priors.
  using Key = std::tuple<const FlagValues*, const Card*, TrainShape, std::array<double, 9>>;
  struct Entry {
    IslandRules rules;  // It keeps the address in the key from being used again.
    Fitted fitted;
    LongRows long_rows;
    std::optional<PassTimes> times;
  };
  std::map<Key, Entry> entries;
};

namespace {

constexpr double kTera = 1e12;
constexpr double kMib = 1048576;
// Of a host's memory, and of a Mac's, which the screen uses too.
constexpr double kHostShare = 0.85;
constexpr double kMacShare = 0.75;
constexpr double kProcessBytes = 0.9 * kGb;  // of a learner without its tensors
constexpr double kKeptMin = 0.01;            // a speed of 0 would mean that it is not known

double option(const Slot& slot, const char* name, double fallback) {
  const auto found = slot.options.find(name);
  return found == slot.options.end() ? fallback : number_of(found->second.value).value_or(fallback);
}

// Modal's Sandbox rates for what exceeds the 4 cores and 32 GiB that the price of a GPU includes.
double extra_host_usd_h(const Slot& slot) {
  return 0.1419 * std::max(0.0, option(slot, "cpus", 0) - 4 * slot.count) +
         0.0240 * std::max(0.0, option(slot, "mem", 0) - 32 * slot.count);
}

// How far the syncer is; nothing for a machine of one's own.
std::optional<Reach> reach_of(const Job& job, const Slot& slot, const Offer* offer) {
  if (!catalogue().cloud(slot.cloud)->is_rented()) {
    return std::nullopt;
  }
  if (slot.cloud != job.syncer_cloud) {
    return Reach::kInternet;
  }
  const std::string& region = offer == nullptr ? slot.region : offer->region;
  // On RunPod, the head is always in another data center.
  return !region.empty() && region == job.syncer_region && slot.cloud != "runpod" ? Reach::kRegion
                                                                                  : Reach::kCloud;
}

Route route_of(const Job& job, const Slot& slot) {
  return {slot.place(), job.syncer_region.empty() ? job.syncer_cloud
                                                  : job.syncer_cloud + "/" + job.syncer_region};
}

// As told; else as measured; else by distance.
Link link_of(const Job& job, const Slot& slot, const Route& route, std::optional<Reach> reach) {
  const Priors& p = job.priors;
  if (const auto& [island, syncer] = route; island == "local" && syncer == "local") {
    reach = Reach::kRegion;
  }
  const auto [bits, trip] =
      !reach                     ? std::pair(p.link_own_bit_s, p.rtt_own_s)
      : *reach == Reach::kRegion ? std::pair(p.link_region_bit_s, p.rtt_region_s)
      : *reach == Reach::kCloud  ? std::pair(p.link_cloud_bit_s, p.rtt_cloud_s)
                                 : std::pair(p.link_internet_bit_s, p.rtt_internet_s);
  const double most = std::min(bits, job.exchange.streams * p.stream_bit_s);
  Link known = job.history.link(route, {most, most, trip});
  // A probe of 4 MiB that is through in two round trips has found TCP's window, not the link's end.
  for (double* rate : {&known.up_bit_s, &known.down_bit_s}) {
    *rate = *rate * 2 * known.round_trip_s > (32 << 20) ? std::max(*rate, most) : *rate;
  }
  const auto rate = [&](const char* name, double bit_s) {
    return slot.has(name) ? 1e6 * option(slot, name, 0) : bit_s;
  };
  return {rate("uplink", job.up_bit_s.value_or(known.up_bit_s)),
          rate("downlink", job.down_bit_s.value_or(known.down_bit_s)),
          job.round_trip_s.value_or(known.round_trip_s)};
}

double upload_usd_gb(const Job& job, const Bucket& bucket, const std::string& cloud,
                     const std::string& region) {
  return bucket.cloud.empty()
             ? 0
             : bucket_price(job, cloud, reach_of_bucket(bucket, cloud, region)).value_or(0);
}

// To the syncer, or to the bucket that takes its place. Both ends pay for what they send.
void add_traffic(const Job& job, const Slot& pinned, std::optional<Reach> reach, Island& out) {
  const Exchange& e = job.exchange;
  const Reach priced = reach.value_or(Reach::kInternet);
  const auto [link, up, down] = e.to_bucket
                                    ? store_path(job, pinned, job.copies.checkpoint)
                                    : StorePath{link_of(job, pinned, route_of(job, pinned), reach),
                                                egress_price(job, pinned.cloud, priced),
                                                egress_price(job, job.syncer_cloud, priced)};
  out.pace.link = link;
  out.egress_known = up && down;
  out.egress_usd = e.values * (e.bytes_up * up.value_or(0) + e.bytes_down * down.value_or(0)) / kGb;
  out.upload_usd_gb = up.value_or(0);
  out.download_usd_gb = down.value_or(0);
  out.cut_usd = job.snapshot_bytes() / kGb * up.value_or(0);
  if (job.copies.snapshot.cloud.empty()) {
    return;
  }
  const StorePath path = store_path(job, pinned, job.copies.snapshot);
  out.snapshot_upload_s = 8 * job.snapshot_bytes() / (job.priors.link_used * path.link.up_bit_s);
  const double every_s = std::max(job.copies.snapshot_every_s, out.snapshot_upload_s);
  out.snapshots_usd_h = job.snapshot_bytes() / kGb * kHour / every_s * path.up_usd_gb.value_or(0);
}

// What the learner does on such a device, and how many of them share the work.
TrainShape train_on(const Job& job, const Slot& slot, const Card& card) {
  const bool cores = card.device == "cpu";
  TrainShape out = job.train;
  out.cards = slot.nodes * (cores ? 1 : slot.count);
  const bool needs_fp32 = cores || (card.device == "cuda" && !card.bf16 &&
                                    overflows_fp16(job.rules.flags(), job.rules.model()));
  out.value_bytes = job.dtype == "fp32" || (job.dtype == "auto" && needs_fp32) ? 4 : 2;
  if (out.loss_chunk_bytes == 0) {
    out.loss_chunk_bytes = (cores ? 64 : 256) * kMib;
  }
  if (exchanges_gradients(
          job.exchange.mode)) {  // The syncer has the moments, and the island only a sum.
    out.moment_bytes = 4;
  }
  out.savings = savings_on(job, card);
  out.nf4_experts &= card.device != "mlx";
  out.liger = card.device == "cuda" && job.kernels != "native" && job.kernels != "plain";
  out.expert_kernels = card.device == "cuda" && card.bf16 && job.kernels != "plain";
  out.fused_loss = card.bf16 && out.value_bytes == 2 && job.dtype != "fp16" && !job.rl &&
                   out.scoring_passes == 0;
  out.micro_batch = option(slot, "micro-batch", out.micro_batch);
  return job.calibration.applied(job.model, out, {card.name, job.kernels});
}

double share_of_peak(const Priors& priors, const Slot& slot, const Card& card) {
  if (slot.nodes == 1) {
    return priors.mfu_one_node;
  }
  return has_rdma(slot, card) ? priors.mfu_fast_network : priors.mfu_slow_network;
}

// The part of the GPU that gets most of a step.
GpuStep step_of_gpu(const Job& job, const TrainShape& train) {
  const Batch step = job.step_on(train.cards);
  const double tokens = std::ceil(step.samples / train.cards) * step.sample_tokens;
  const double longest = train.longest_example();
  double mean = train.example_tokens;
  if (mean == 0) {
    mean = step.sample_tokens < train.seq_len ? step.sample_tokens : longest;
  }
  if (!job.packs) {  // A pass takes a whole group of padded examples.
    const double group = std::max(longest, std::min(train.seq_len, std::ceil(tokens)));
    return {std::ceil(tokens / group), group, group};
  }
  return {std::max(1.0, std::round(tokens / mean)), mean, longest};
}

IslandStep step_of_island(const Job& job, const TrainShape& train, const GpuStep& of_gpu) {
  const Batch step = job.step_on(train.cards);
  const double tokens = step.samples * step.sample_tokens;
  return {std::max(1.0, std::round(tokens / of_gpu.mean_tokens)), of_gpu.mean_tokens,
          of_gpu.max_tokens};
}

// Of steps whose samples spread evenly over the GPUs.
PassTimes even_times(const Job& job, const TrainShape& train, const GpuStep& step,
                     const PassPlan& plan, const auto& plan_for) {
  constexpr double kFullStepTokens = 8192;
  PassTimes out{plan.usual};
  out.token_s = out.full_token_s = plan.step_s / (step.samples * step.mean_tokens);
  GpuStep full = step;
  full.samples = std::ceil(kFullStepTokens / step.mean_tokens);
  if (full.samples > step.samples) {
    out.full_token_s =
        std::min(out.token_s, plan_for(full).step_s / (full.samples * full.mean_tokens));
  }
  const double per_gpu = job.step_on(train.cards).samples / train.cards;
  out.busy = per_gpu / std::ceil(per_gpu) * out.full_token_s / out.token_s;
  return out;
}

PassTimes uneven_times(const SplitPlan& split, const IslandStep& step, double update_s) {
  const double gpu_tokens = step.samples * step.mean_tokens / split.usual.cards;
  PassTimes out{split.usual};
  out.token_s = (split.step_s + update_s) / gpu_tokens;
  out.full_token_s = (split.computing_s + split.exchange_s + update_s) / gpu_tokens;
  out.busy = out.full_token_s / out.token_s;
  return out;
}

// Offloading sets the host's memory too, so it counts before the GPU's.
const TrainShape& fuller_of(const ModelShape& model, const TrainShape& a, const TrainShape& b,
                            double usable_bytes) {
  const auto need = [&](const TrainShape& pass) {
    const double bytes = estimate_memory(model, pass).total_bytes();
    return std::tuple(bytes > usable_bytes, offloaded_bytes(model, pass), pass.savings.tiled,
                      bytes);
  };
  return need(a) < need(b) ? b : a;
}

// Sizes an island as the PyTorch learner does on GPUs. The model's shape must be known.
void add_passes(const Job& job, const Card& card, Freedom freedom, Island& out) {
  TrainShape train = train_on(job, out.slot, card);
  const config::FlagValues& flags = job.rules.flags();
  const bool holds_out =
      flags.has("val-data") || flags.has("val-rows") || flags.has("val-fraction");
  train.evaluation_tokens = holds_out && !job.model.is_diffusion() ? train.seq_len : 0;
  GpuStep step = step_of_gpu(job, train);
  PassLimits limits{usable_bytes(out), freedom.checkpointing};
  if (std::exchange(freedom.rows, 0) == 0 || !job.packs) {
    limits.given_tokens = train.micro_batch * std::max(train.seq_len, step.max_tokens);
    limits.given_samples = job.packs ? train.micro_batch : 0;
  }
  train.pass_tokens = std::max(limits.given_tokens, step.max_tokens);
  train.savings = with_fewest_streamed(job.model, train, limits.usable_bytes, limits.may_recompute);
  train.sharded = fit(job.model, train, freedom, limits.usable_bytes).train.sharded;

  const IslandStep whole_step = step_of_island(job, train, step);
  const std::optional<SplitPlan> split = split_rows(job, out.slot, train, whole_step, limits);
  const bool splits = split && split->gpus > 1;
  if (splits) {  // As the learner, which sizes its other passes for the most that one GPU gets.
    step.max_tokens = std::max(split->above_tokens, split->largest.tokens());
    step.mean_tokens = std::min(step.mean_tokens, step.max_tokens);
    train.evaluation_tokens = std::min(train.evaluation_tokens, step.max_tokens);
    limits.given_tokens = std::ceil(limits.given_tokens / split->gpus);
  }
  const GpuRates rates = island_rates(job, out.slot, train);
  const auto plan_for = [&](const GpuStep& some) {
    return plan_passes(job.model, train, some, limits, rates);
  };
  const PassPlan plan = plan_for(step);
  TrainShape largest = splits
                           ? fuller_of(job.model, split->largest, plan.largest, limits.usable_bytes)
                           : plan.largest;
  if (limits.given_tokens == 0) {
    largest.micro_batch = std::ceil(plan.capacity / (train.sequences * train.seq_len));
  }
  out.fitted = fit(job.model, largest, {}, limits.usable_bytes);
  out.long_rows = long_rows_of(job.model, out.fitted.train, split);

  const double update_s = update_seconds(job.model, train, rates);
  PassTimes& times = out.times.emplace(split ? uneven_times(*split, whole_step, update_s)
                                             : even_times(job, train, step, plan, plan_for));
  times.slow_kernel_ratio = slow_kernel_ratio(job, out.slot, times.usual);
  train.pass_tokens = 1;
  times.shortest_step_s = pass_seconds(job.model, train, rates) + update_s;
}

void add_remembered_passes(const Job& job, const Card& card, Freedom freedom, Island& out) {
  const TrainShape train = train_on(job, out.slot, card);
  const Batch step = job.step_on(train.cards);
  const SizedGpus::Key key = {
      &job.rules.flags(),
      &card,
      train,
      {1.0 * out.slot.nodes, collective_bytes_s(out.slot, card, job.priors), usable_bytes(out),
       step.samples, step.sample_tokens, 1.0 * job.packs, 1.0 * freedom.rows, 1.0 * freedom.shard,
       1.0 * freedom.checkpointing}};
  auto& entries = job.sized_gpus->entries;
  if (const auto found = entries.find(key); found != entries.end()) {
    out.fitted = found->second.fitted;
    out.long_rows = found->second.long_rows;
    out.times = found->second.times;
    return;
  }
  add_passes(job, card, freedom, out);
  entries.emplace(key, SizedGpus::Entry{job.rules, out.fitted, out.long_rows, out.times});
}

void add_memory(const Job& job, const Card& card, Island& out) {
  const Slot& slot = out.slot;
  if (slot.cloud == "local") {
    out.host_gb = job.host_gb;
  } else if (const auto gib = out.offer == nullptr ? std::nullopt : out.offer->host_gib) {
    out.host_gb = *gib * 1024 * kMib / kGb;
  }
  out.memory_gb = card.memory_gb ? card.memory_gb : out.host_gb;
  if (const double limit = job.rules.flags().number("memory-limit"); limit > 0 && card.memory_gb) {
    out.memory_gb = std::min(*card.memory_gb, limit / kGb);
  }
  if (job.rl) {  // size_for_rl() continues from here.
    out.fitted = {train_on(job, slot, card), {}, true};
    out.fitted.train.kappa = {1, 1};
    return;
  }
  Freedom freedom = job.freedom;
  freedom.rows = slot.has("micro-batch") ? 0 : freedom.rows;
  if (job.model.is_known() && (card.device == "cuda" || card.device == "npu")) {
    (job.sized_gpus ? add_remembered_passes : add_passes)(job, card, freedom, out);
    return;
  }
  const TrainShape train = train_on(job, slot, card);
  const bool cores = card.device == "cpu";
  // Cores and Apple GPUs train in the memory that holds the copies too.
  const HostUse use = {.has_mirrors = !cores, .saved_value_bytes = train.value_bytes};
  const double taken = cores || card.device == "mlx" ? state_copy_bytes(job, use) : 0;
  out.fitted = fit(job.model, train, freedom, usable_bytes(out) - taken);
}

// Whether the GPUs of an SFT island keep training while fragments are gathered and applied.
bool merges_in_background(const Job& job, const Card& card) {
  return merges_weights(job.exchange.mode) && !job.exchange.lockstep &&
         (card.device == "cuda" || card.device == "npu") && !job.rules.flags().on("deterministic");
}

// These two are for an SFT island whose backend is chosen.
bool is_sliced(const Job& job, const Island& island) {
  return job.train.full && (island.fitted.train.sharded || island.layout);
}

void add_host_memory(const Job& job, const Card& card, Island& out) {
  const bool cores = card.device == "cpu";
  const HostUse use = {.has_mirrors = !cores,
                       .is_sliced = is_sliced(job, out),
                       .machines = static_cast<double>(out.slot.nodes),
                       .merges_in_background = merges_in_background(job, card),
                       .saved_value_bytes = out.fitted.train.value_bytes};
  // The last denoiser is loaded beside the offloaded weights of the other.
  const double loading =
      job.model.loading_bytes + out.long_rows.weights.host_bytes * (1 - 1 / job.model.denoisers());
  const double rank_bytes = kProcessBytes + std::max(loading, out.long_rows.host_bytes());
  out.host_need_gb = (state_copy_bytes(job, use) + (cores ? 1 : out.slot.count) * rank_bytes) / kGb;
}

Capacity capacity_of(const Market& market, const Island& island) {
  const auto told = island.offer == nullptr
                        ? market.capacity.end()
                        : market.capacity.find({pool_of(*island.offer), island.slot.nodes});
  if (island.offer == nullptr || told == market.capacity.end()) {
    return {catalogue().cloud(island.slot.cloud)->stock, std::nullopt, ""};
  }
  Capacity out = told->second;
  if (const auto zone = out.zones.find(island.offer->zone); zone != out.zones.end()) {
    out.score = zone->second;
  }
  return out;
}

// The usual count includes logits that the learner skips, for tokens without a loss. Where these
// are most of a model, the count is cut to what the GPU could compute.
double token_flops_of(const Job& job, const Card& card, const Island& island) {
  const std::optional<PassTimes>& times = island.times;
  const double counted = flops_per_token(job.model, times ? times->usual : island.fitted.train);
  return times && times->sets_speed
             ? std::min(counted, times->full_token_s * card.tflops.value_or(0) * kTera)
             : counted;
}

// What earlier runs on the same machines have shown, else the priors.
void add_history(const Job& job, const Card& card, const Slot& pinned, Island& out) {
  const Priors& p = job.priors;
  const std::string work = work_kind(job.model, job.train, job.kernels);
  const bool spot = pinned.has("spot") || catalogue().cloud(pinned.cloud)->spot == "always";
  out.reclaims = job.history.reclaims(
      pinned, {spot ? p.reclaims_spot : p.reclaims_on_demand, p.reclaims_weight_h});
  const bool is_here = pinned.cloud == "local";  // It runs already, and has its packages.
  out.provision_s = job.history.provision_s(pinned, is_here ? 0 : p.provision_s);
  // A node downloads the weights while its packages install.
  const double download_s = download_bytes(job.model) / p.weights_bytes_s;
  const double setup_s = std::max(is_here ? kLoadS : p.setup_s, download_s);
  out.setup_s = job.history.setup_s(pinned, work, setup_s);
  const bool is_4bit = quantized_in_memory(job.model, job.train).any();
  out.mfu =
      job.history.mfu(pinned, work, share_of_peak(p, pinned, card) * (is_4bit ? p.nf4_factor : 1));
  const bool is_given = share_of_peak(p, pinned, card) != share_of_peak({}, pinned, card) ||
                        (is_4bit && p.nf4_factor != Priors{}.nf4_factor);
  if (out.times && out.mfu.records == 0 && !is_given && card.device == "cuda" && card.tflops) {
    out.times->sets_speed = true;
    out.mfu.value =
        token_flops_of(job, card, out) / out.times->full_token_s / (*card.tflops * kTera);
  }
  out.live = 1 / (1 + out.reclaims.rate_h * (p.detect_s + out.start_s()) / kHour);
}

// Share of the time that ends up in the result.
double goodput_of(const Job& job, const Island& island) {
  if (island.reclaims.exposure_h >= 1) {  // minutes say less than today's stock
    // What was trained since the last merge goes with the machine: half an interval.
    const double lost_h = job.exchange.interval_steps * island.pace.step_s / 2 / kHour;
    return island.live * std::max(kKeptMin, 1 - island.reclaims.rate_h * lost_h);
  }
  const std::optional<double> score = island.capacity.score;
  // The replacement of an island with a large model may take hours to start.
  return std::min(island.live,
                  score ? std::min(0.98, 0.5 + 0.05 * *score) : job.priors.goodput_unknown);
}

// `mfu` includes the time that the GPUs wait for each other.
void add_pace(const Job& job, const Card& card, double mfu, Island& out) {
  const TrainShape& train = out.times ? out.times->usual : out.fitted.train;
  const double tflops = card.tflops.value_or(0) * mfu;  // Of one GPU.
  if (tflops * train.cards <= 0) {
    return;
  }
  const double token_flops = token_flops_of(job, card, out);
  const Batch step = job.step_on(train.cards);
  Pace& pace = out.pace;
  pace.step_tokens = step.tokens();
  pace.gpus = train.cards / train.context_parallel;
  if (out.layout) {
    pace.gpus /= out.layout->tensor_parallel * out.layout->pipeline_parallel;
  }
  if (out.times && out.times->sets_speed) {
    pace.pass_tokens_min = out.times->shortest_step_s / out.times->full_token_s;
    pace.busy = job.islands > 0 ? out.times->busy : 1;
  } else if (job.islands > 0) {
    pace.tokens_per_s = 1;  // The share is the same at any speed.
    pace.busy = step.tokens() / computing_s({&pace, 1}, step, job.priors);
  }
  // By the card, so that islands of the same cards have the very same step.
  pace.step_s = step.tokens() / train.cards / pace.busy * token_flops / (tflops * kTera);
  out.tflops = train.cards * tflops * goodput_of(job, out);
  pace.tokens_per_s = out.tflops * kTera / token_flops;
}

// Those that the slot allows, the cheapest first. Who names a region or zone knows that they have
// it.
std::vector<const Offer*> offers_for(const Job& job, const Slot& slot, bool spot) {
  std::vector<const Offer*> out;
  for (const Offer& offer : job.market->offers) {
    if (offer.spot == spot && (job.doubtful || offer.doubt.empty()) && price_of(slot, offer) &&
        !(slot.region.empty() && job.market->lacks_region(offer)) &&
        !(slot.zone.empty() && job.market->lacks_zone(offer))) {
      out.push_back(&offer);
    }
  }
  const auto rank = [&](const Offer* one) {
    return std::pair(price_of(slot, *one), std::tie(one->region, one->zone, one->instance_type));
  };
  std::sort(out.begin(), out.end(),
            [&](const Offer* a, const Offer* b) { return rank(a) < rank(b); });
  return out;
}

}  // namespace

std::shared_ptr<SizedGpus> make_sized_gpus() { return std::make_shared<SizedGpus>(); }

std::shared_ptr<const Market> market_of_tables() {
  static const auto market = std::make_shared<const Market>();
  return market;
}

std::optional<double> egress_price(const Job& job, const std::string& cloud, Reach reach) {
  const std::optional<double> known = catalogue().egress_usd_gb(cloud, reach);
  return known || !job.guesses_egress ? known : catalogue().egress_usd_gb("aws", reach);
}

Reach reach_of_bucket(const Bucket& bucket, const std::string& cloud, const std::string& region) {
  return cloud != bucket.cloud                        ? Reach::kInternet
         : !region.empty() && region == bucket.region ? Reach::kRegion
                                                      : Reach::kCloud;
}

std::optional<double> bucket_price(const Job& job, const std::string& sender, Reach reach) {
  return reach == Reach::kRegion ? 0 : egress_price(job, sender, reach);
}

StorePath store_path(const Job& job, const Slot& slot, const Bucket& bucket) {
  if (bucket.cloud.empty()) {
    return {{job.priors.link_region_bit_s, job.priors.link_region_bit_s, 0}, 0, 0};
  }
  const Reach reach = reach_of_bucket(bucket, slot.cloud, slot.region);
  return {link_of(job, slot, {slot.place(), bucket.cloud},
                  slot.is_rented() ? std::optional(reach) : std::nullopt),
          bucket_price(job, slot.cloud, reach), bucket_price(job, bucket.cloud, reach)};
}

double checkpoint_bytes_h(const Job& job, double interval_s) {
  // Only fragments that were merged since the last checkpoint are copied.
  const double every_s = std::max(interval_s, job.copies.checkpoint_every_s);
  const bool is_copied = !job.copies.checkpoint.cloud.empty() && !job.exchange.to_bucket;
  return is_copied ? job.checkpoint_bytes() * kHour / every_s : 0;
}

double checkpoint_usd_h(const Job& job, double interval_s) {
  return checkpoint_bytes_h(job, interval_s) / kGb * head_upload_usd_gb(job);
}

double head_upload_usd_gb(const Job& job) {
  return upload_usd_gb(job, job.copies.checkpoint, job.syncer_cloud, job.syncer_region);
}

double usable_bytes(const Island& island) {
  const Card* const card = catalogue().card(island.slot.gpu);
  const std::string_view device = card == nullptr ? std::string_view() : card->device;
  const double share = device == "cpu" ? kHostShare : device == "mlx" ? kMacShare : kCardShare;
  return share * kGb * island.memory_gb.value_or(0);
}

std::optional<double> price_of(const Slot& slot, const Offer& offer) {
  const Cloud& cloud = *catalogue().cloud(slot.cloud);
  const bool here = offer.cloud == slot.cloud && offer.card == slot.gpu &&
                    (slot.region.empty() || offer.region.empty() || offer.region == slot.region) &&
                    (slot.zone.empty() || offer.zone == slot.zone);
  const bool enough = cloud.sells_cards()
                          ? slot.count % offer.cards == 0
                          : slot.count == offer.cards &&
                                offer.host_gib.value_or(0) >= option(slot, "mem", 0) &&
                                offer.vcpus.value_or(0) >= option(slot, "cpus", 0);
  const auto type = slot.options.find("type");
  const bool named = type == slot.options.end() || type->second.value == offer.instance_type;
  if (!here || !enough || !named || slot.has(offer.spot ? "on-demand" : "spot")) {
    return std::nullopt;
  }
  const double pinned = offer.region.empty() && !slot.region.empty() ? cloud.region_factor : 1;
  const double extra = cloud.sells_cards() ? extra_host_usd_h(slot) : 0;
  const double usd_h = (offer.usd_h * (slot.count / offer.cards) + extra) * pinned * slot.nodes;
  return usd_h <= option(slot, "max", usd_h) ? std::optional(usd_h) : std::nullopt;
}

Island make_island(const Job& job, const Slot& slot, const Offer* offer) {
  static const Card unknown;  // of hosts that are not asked yet
  const Card& card = slot.gpu.empty() ? unknown : *catalogue().card(slot.gpu);
  const Cloud& cloud = *catalogue().cloud(slot.cloud);
  const std::optional<Reach> reach = reach_of(job, slot, offer);
  Island out;
  out.slot = slot;
  out.offer = offer;
  out.usd_h = offer != nullptr    ? price_of(slot, *offer)
              : cloud.is_rented() ? std::nullopt
                                  : std::optional(price_of_hosts(slot, job.hosts));
  const Slot pinned = offer == nullptr ? slot : pinned_to(*offer, slot);
  const Route route = route_of(job, pinned);
  add_memory(job, card, out);
  add_history(job, card, pinned, out);
  double busy = 1;
  if (!job.rl) {
    busy = choose_layout(job, card, share_of_peak(job.priors, pinned, card), out);
    add_host_memory(job, card, out);
    if (is_sliced(job, out) && (job.exchange.lockstep || merges_in_background(job, card))) {
      out.pace.gather_s = job.exchange.values / job.priors.gather_values_s;
    }
  }
  add_traffic(job, pinned, reach, out);
  if (offer != nullptr && offer->vcpus) {
    out.pace.cores = *offer->vcpus / 2;
  }
  out.link_records = job.up_bit_s || slot.has("uplink") ? 0 : job.history.link_records(route);
  out.capacity = capacity_of(*job.market, out);
  add_pace(job, card, out.mfu.value * busy, out);
  if (job.rl) {
    out.pace.tokens_per_s = 0;  // RL counts rounds, whose time depends on the other islands.
    out.store = store_path(job, pinned, job.rl->store);
    if (job.rl->role != RlRole::kUndecided) {
      size_for_rl(job, job.rl->role, job.rl->layout, out);
    }
  }
  return out;
}

double Island::usable_host_gb() const { return kHostShare * host_gb.value_or(0); }

bool Island::fits_host() const { return !host_gb || host_need_gb <= usable_host_gb(); }

bool Island::may_fit_host() const {
  return fits_host() || (long_rows.host_bytes() == 0 && host_need_gb <= host_gb.value_or(0));
}

std::optional<double> on_demand_usd_h(const Job& job, const Slot& slot) {
  Slot any = slot;
  any.options.erase("spot");
  any.options.erase("max");
  const std::vector<const Offer*> offers = offers_for(job, any, false);
  return offers.empty() ? std::nullopt : price_of(any, *offers.front());
}

Slot pinned_to(const Offer& offer, Slot slot) {
  const Cloud& cloud = *catalogue().cloud(offer.cloud);
  slot.cloud = offer.cloud;
  slot.gpu = offer.card;
  if (!offer.region.empty()) {
    slot.region = offer.region;
    slot.zone = offer.zone;
  }
  if (cloud.spot == "yes") {
    slot.options[offer.spot ? "spot" : "on-demand"] = {};
  }
  if (!cloud.sells_cards()) {
    slot.options["type"] = {offer.instance_type, {}};
  }
  return slot;
}

std::vector<Slot> choices_of(const Slot& slot) {
  std::vector<Slot> out = {slot};
  out.front().others.clear();
  out.insert(out.end(), slot.others.begin(), slot.others.end());
  return out;
}

std::vector<Island> ways_to_rent(const Job& job, const Slot& slot, std::size_t most) {
  const std::size_t each = std::max<std::size_t>(1, most / (1 + slot.others.size()));
  std::vector<Island> out;
  for (const Slot& choice : choices_of(slot)) {
    if (!catalogue().cloud(choice.cloud)->is_rented()) {
      const std::vector<Slot> hosts =
          takes_any_host(choice) ? on_hosts(choice, job.hosts) : std::vector<Slot>();
      for (const Slot& one : hosts.empty() ? std::vector{choice} : hosts) {
        out.push_back(make_island(job, one, nullptr));
      }
      continue;
    }
    std::vector<const Offer*> offers = offers_for(job, choice, true);
    if (offers.empty()) {
      offers = offers_for(job, choice, false);
    }
    std::vector<Island> ways;
    std::ranges::transform(offers, std::back_inserter(ways),
                           [&](const Offer* one) { return make_island(job, choice, one); });
    // If all are too small they stay, so that a warning or the refusal can say why.
    for (const auto has_room : {&Island::may_fit_host, &Island::fits_host}) {
      if (std::ranges::any_of(ways, has_room)) {
        std::erase_if(ways, std::not_fn(has_room));
      }
    }
    ways.resize(std::min(each, ways.size()));
    std::ranges::move(ways, std::back_inserter(out));
  }
  return out;
}

Island rent_island(const Job& job, const Slot& slot) {
  std::vector<Island> ways = ways_to_rent(job, slot, 1);
  if (ways.empty()) {
    Job credulous = job;
    credulous.doubtful = true;
    ways = ways_to_rent(credulous, slot, 1);
  }
  Island out = ways.empty() ? make_island(job, choices_of(slot).front(), nullptr) : ways.front();
  out.usd_h_on_demand = on_demand_usd_h(job, out.slot);
  return out;
}

}  // namespace yeto::fleet
