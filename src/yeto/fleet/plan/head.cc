// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/head.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "yeto/sync/core/buffer_budget.h"

namespace yeto::fleet {
namespace {

// Memory traffic per value, besides the pushes themselves.
constexpr double kAddMemoryBytes = 8;
constexpr double kStepMemoryBytes = 43;
constexpr double kSocketCoresMax = 32;  // The syncer does not spread its memory over sockets.
constexpr double kHeadGainMin = 1.01;   // A named type may be sold out or need more quota.

constexpr double kIoThreadsMax = 8;  // For the syncer's TLS, and for an island's codec.

double head_cores(const Exchange& exchange, const Priors& priors) {
  const double vcpus = exchange.head.vcpus;
  return std::min(vcpus > 0 ? vcpus / 2 : priors.syncer_cores, kSocketCoresMax);
}

double speed_up_on(double cores, const Priors& priors) {
  return 1 + priors.thread_gain * std::max(0.0, cores - 1);
}

// No tensor is divided among fragments.
sync::BufferSizes buffer_sizes_of(const Workload& job) {
  const Exchange& exchange = job.exchange;
  const double embedding = job.train.full ? job.model.vocabulary * job.model.hidden : 0;
  const double share = std::max(1 / exchange.fragments, embedding / std::max(1.0, exchange.values));
  return {static_cast<std::uint64_t>(share * exchange.values * exchange.bytes_up),
          static_cast<std::uint64_t>(share * job.image_bytes()),
          static_cast<std::uint32_t>(std::min(exchange.pipeline, exchange.fragments))};
}

// Gives a lone island that costs less than the usual head the smallest one that holds its state.
// Returns false, and changes nothing, if no such head is cheaper.
bool shrink_head(PlanRequest& request, const Plan& fleet) {
  if (!trains_alone(request.job.exchange.mode) || request.job.small_head_gb == 0 ||
      request.head_usd_h <= fleet.figures.usd_h.value_or(HUGE_VAL)) {
    return false;
  }
  for (const double gb : {request.job.small_head_gb, kCompilingHeadGb}) {
    PlanRequest trial = request;
    trial.job.exchange.head.memory_gib = gb;
    size_head(trial, fleet);
    if (trial.head_usd_h < request.head_usd_h) {
      request = std::move(trial);
      return true;
    }
  }
  return false;
}

// A head that holds few tensors or none need not be fast.
Purchase with_cheapest_head(PlanRequest request, const TrafficFreedom& freedom, const Plan& fleet) {
  Job& job = request.job;
  std::vector<HeadType> types = head_types(job);
  std::erase_if(types, [&](const HeadType& type) {
    return type.memory_gib * kGb < job.syncer_bytes() || type.memory_gib >= kUsualHeadGb;
  });
  if (freedom.head && !types.empty()) {
    job.exchange.head = std::ranges::min(types, {}, &HeadType::usd_h);
    request.head_usd_h = job.exchange.head.usd_h;
  }
  Plan plan = replanned(request, fleet);
  return {std::move(request), std::move(plan)};
}

}  // namespace

// A step of the syncer's optimizer writes all state anew, beside the previous one, one that is
// being checkpointed, and the sum of the gradients. A lone island's state arrives beside the
// previous one.
double Workload::syncer_state_bytes() const {
  if (exchanges_gradients(exchange.mode)) {
    return 3 * checkpoint_bytes() + 4 * exchange.values;
  }
  const bool holds_state = trains_alone(exchange.mode) && !exchange.to_bucket;
  return (holds_state ? 2 * exchange.bytes_up : sync::kStateBytesPerValue) * exchange.values;
}

// The pushes of a single island fit in the reserve, and it is no slow reader.
double Workload::syncer_buffer_bytes() const {
  const auto seats = static_cast<std::uint32_t>(trainers + open_seats);
  return trains_alone(exchange.mode) || (seats < 2 && merges_weights(exchange.mode))
             ? 0
             : static_cast<double>(sync::automatic_buffer(buffer_sizes_of(*this), seats));
}

double Workload::syncer_bytes() const {
  if (has_small_head()) {
    return small_head_gb * kGb;
  }
  const double needed = syncer_state_bytes() + syncer_buffer_bytes() + sync::kReservedBytes;
  const double gib = exchange.head.memory_gib;  // 0 unless a size has been chosen.
  const bool fits_smaller_head = gib < kUsualHeadGb && needed <= std::ldexp(gib, 30);
  return fits_smaller_head ? gib * kGb : std::max(kUsualHeadGb * kGb, needed);
}

double shared_bytes_s(double link_bit_s, double islands, const Exchange& exchange,
                      const Priors& priors) {
  const double threads = std::clamp(head_cores(exchange, priors), 1.0, kIoThreadsMax);
  const double serial = priors.tls_serial_share;
  const double head_bit_s = exchange.head.bit_s > 0 ? exchange.head.bit_s : priors.syncer_bit_s;
  const double head_bytes_s = std::min(priors.syncer_used * head_bit_s / 8,
                                       priors.tls_bytes_s / (serial + (1 - serial) / threads));
  return std::min({priors.link_used * link_bit_s / 8, priors.tls_bytes_s, head_bytes_s / islands});
}

double push_s(const Link& link, double islands, const Exchange& exchange, const Priors& priors) {
  return exchange.values * exchange.bytes_up /
         shared_bytes_s(link.up_bit_s, islands, exchange, priors);
}

double gradient_round_trip_s(const Pace& pace, double islands, const Exchange& exchange,
                             const Priors& priors) {
  const Link& link = pace.link;
  const double cores = head_cores(exchange, priors);
  const double work = exchange.values * (exchange.bytes_up < kQ4Bytes ? priors.q2_cpu_factor : 1);
  const auto on_all_cores = [&](double core_s, double memory_bytes) {
    return std::max(core_s / speed_up_on(cores, priors),
                    exchange.values * memory_bytes / (cores * priors.core_memory_bytes_s));
  };
  const double add_s = on_all_cores(islands * work / priors.add_values_s,
                                    2 * islands * exchange.bytes_up + kAddMemoryBytes);
  // The step, its digest and its broadcast overlap, and share the cores.
  const double down_bytes = exchange.values * exchange.bytes_down;
  const double digest_s = exchange.values / priors.digest_values_s;
  const double step_s = on_all_cores(
      work / priors.step_values_s + digest_s + islands * down_bytes / priors.tls_bytes_s,
      kStepMemoryBytes);
  const double broadcast_s =
      down_bytes / shared_bytes_s(link.down_bit_s, islands, exchange, priors);
  const double codec_s = work / priors.island_codec_values_s /
                         speed_up_on(std::min(pace.cores, kIoThreadsMax), priors);
  const double device_copies_s = 2 * 4 * exchange.values / priors.pcie_bytes_s;
  const double island_s = codec_s + digest_s + device_copies_s;
  return island_s + 2 * link.round_trip_s + push_s(link, islands, exchange, priors) + add_s +
         std::max({step_s, digest_s, broadcast_s});
}

std::vector<HeadType> head_types(const Job& job) {
  std::vector<HeadType> out;
  for (const HeadType& type : catalogue().heads) {
    if (type.cloud == job.syncer_cloud && std::ranges::count(type.regions, job.syncer_region) > 0) {
      out.push_back(type);
    }
  }
  return out;
}

double head_usd_h(const config::FlagValues& flags, const Workload& job, const std::string& cloud) {
  if (flags.given("head-cost")) {
    return flags.number("head-cost");
  }
  if (job.exchange.head.usd_h > 0) {
    return job.exchange.head.usd_h;
  }
  // Machines for general use cost about as much for each GB, whatever their size.
  const double times = flags.number("syncer-memory", job.syncer_bytes() / 1e9) / kUsualHeadGb;
  for (const HeadType& usual : catalogue().heads) {
    if (usual.cloud == cloud && usual.instance_type.empty() && usual.usd_h > 0) {
      return std::ceil(times) * usual.usd_h;
    }
  }
  const bool sells_small = std::ranges::any_of(catalogue().heads, [&](const HeadType& type) {
    return type.cloud == cloud && type.usd_h > 0 && type.memory_gib < kUsualHeadGb;
  });
  const double units = times < 1 && sells_small ? times : std::ceil(times);
  return is_rented(cloud) ? units * PlanRequest{}.head_usd_h : 0;
}

void size_head(PlanRequest& request, const Plan& fleet) {
  Job& job = request.job;
  job.trainers = fleet.figures.rl ? fleet.figures.rl->trainers : fleet.figures.islands;
  request.head_usd_h = head_usd_h(job.rules.flags(), job, job.syncer_cloud);
}

Purchase with_best_head(PlanRequest request, const TrafficFreedom& freedom, const Plan& fleet) {
  move_syncer(request, freedom, fleet);
  Job& job = request.job;
  for (const HeadType& type : catalogue().heads) {
    if (type.cloud == job.syncer_cloud && type.instance_type.empty() &&
        job.exchange.head.bit_s == 0) {
      job.exchange.head.bit_s = type.bit_s;
    }
  }
  if (job.has_small_head() || (freedom.head && shrink_head(request, fleet))) {
    return with_cheapest_head(std::move(request), freedom, fleet);
  }
  Purchase best{request, replanned(request, fleet)};
  for (const HeadType& type : head_types(job)) {
    if (!freedom.head || type.memory_gib * kGb < job.syncer_bytes()) {
      continue;
    }
    job.exchange.head = type;
    request.head_usd_h = type.usd_h;
    Purchase other{request, plan_of(request, best.plan.islands)};
    if (other.beats(best, kHeadGainMin)) {
      best = std::move(other);
    }
  }
  return best;
}

}  // namespace yeto::fleet
