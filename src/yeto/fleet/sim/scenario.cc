// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/sim/scenario.h"

#include "yeto/base/format.h"
#include "yeto/base/rng.h"

namespace yeto::fleet::sim {
namespace {

int between(Rng& rng, int low, int high) {
  return low + static_cast<int>(rng.below(static_cast<std::uint64_t>(high - low) + 1));
}

// Each fault has a third of the night to itself.
Fault draw_fault(Rng& rng, const Scenario& scenario, int third) {
  constexpr std::array<std::string_view, 6> kPhases = {"setup",    "train",  "eval",
                                                       "snapshot", "saving", "paused"};
  Fault fault;
  const bool hangs = rng.below(5) == 0;
  fault.cause = hangs ? Cause::kHang : static_cast<Cause>(rng.below(kCauseNames.size()));
  fault.at = third * kJobLength / 3 + between(rng, -20, 240) * kMinute;
  fault.length = between(rng, 1, fault.cause == Cause::kNoStock ? 240 : 10) * kMinute;
  fault.permanent = fault.cause >= Cause::kFatalError ||
                    (fault.cause < Cause::kCloudApiAway && rng.below(3) == 0);
  fault.everywhere = rng.below(2) == 0;
  fault.seat = between(rng, 0, scenario.islands() - 1);
  if (fault.cause == Cause::kHang) {
    fault.phase = kPhases.at(rng.below(kPhases.size() - (scenario.is_rl() ? 0 : 1)));
  }
  return fault;
}

}  // namespace

Scenario scenario_of(std::uint64_t seed) {
  Rng rng(mix64(seed));
  Scenario out;
  out.seed = seed;
  out.job = static_cast<Job>(seed % kJobNames.size());
  out.trainers = out.is_rl() ? 1 : between(rng, 1, out.job == Job::kSft ? 8 : 4);
  out.rollouts = out.job == Job::kRlDecoupled ? between(rng, 1, 4) : 0;
  out.nodes = rng.below(4) == 0 ? 2 : 1;
  out.first_cloud = out.nodes == 1 && rng.below(4) == 0 ? "verda" : "aws";
  out.setup = between(rng, 10, 24) * kMinute;
  const bool slow = rng.below(8) == 0;  // One step takes longer than --stall-timeout.
  out.micro_batch = slow ? 3 * kMinute : kTick;
  out.step = slow          ? between(rng, 16, 40) * kMinute
             : out.is_rl() ? between(rng, 1, 10) * kMinute
                           : kTick;
  const bool full_tuning = rng.below(8) == 0;  // Of an 8B model, over a link of 1 Gbit/s.
  out.weight_bytes = full_tuning ? 32'000'000'000 : 170'000'000;
  out.upload = full_tuning ? 13 * kMinute : kTick;
  const bool calm = rng.below(5) == 0;
  for (int third = 0; third < 3 && !calm; ++third) {
    if (rng.below(3) > 0 && (out.faults.empty() || !out.faults.back().permanent)) {
      out.faults.push_back(draw_fault(rng, out, third));
    }
  }
  const bool is_remote = rng.below(2) == 0;
  out.output = !is_remote ? Output::kLocal : rng.below(2) == 0 ? Output::kHub : Output::kBucket;
  if (rng.below(2) == 0) {
    out.sleeps_at = between(rng, 30, 120) * kMinute;
    out.wakes_at = out.sleeps_at + between(rng, 360, 600) * kMinute;
  }
  for (const Fault& fault : out.faults) {
    if (fault.cause == Cause::kCostLimit) {
      out.paid_for = fault.at + kHour;
    } else if (fault.cause == Cause::kHeadLost && rng.below(2) == 0) {
      out.paid_for = fault.at + between(rng, 60, 180) * kMinute;
    }
  }
  return out;
}

std::string Scenario::text() const {
  std::string out =
      strf("seed {}: {}, {} trainers and {} rollout islands on {}, {} s a step, {} MB", seed,
           kJobNames.at(static_cast<std::size_t>(job)), trainers, rollouts, first_cloud,
           step / kSecond, weight_bytes / 1'000'000);
  out += strf(", to {}", kOutputPlaces.at(static_cast<std::size_t>(output)));
  if (wakes_at > 0) {
    out +=
        strf("; the launcher sleeps from minute {} to {}", sleeps_at / kMinute, wakes_at / kMinute);
  }
  for (const Fault& fault : faults) {
    out += strf(
        "; minute {}: {} {}{}{} ({})", fault.at / kMinute, fault.permanent ? "permanent" : "brief",
        kCauseNames.at(static_cast<std::size_t>(fault.cause)), fault.phase.empty() ? "" : " in ",
        fault.phase, fault.everywhere ? "everywhere" : strf("island {}", fault.seat));
  }
  return out;
}

}  // namespace yeto::fleet::sim
