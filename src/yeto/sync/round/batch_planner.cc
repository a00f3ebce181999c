// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/round/batch_planner.h"

#include <algorithm>
#include <cmath>
#include <functional>
#include <queue>
#include <utility>

namespace yeto::sync {
namespace {

// A stale micro-batch teaches about this much less, so a shorter wait is the better choice.
constexpr double kStaleCost = 0.25;
// The speed of an island that was idle for so many of its micro-batches is measured again.
constexpr Nanos kIdlePasses = 16;
constexpr std::uint32_t kBackoffRoundsMax = 64;
// A push is late after this many mean deviations, which are four standard deviations.
constexpr Nanos kLateDeviations = 5;
// Probes keep an island or its link busy for at most one part in so many of the time.
constexpr Nanos kProbeSpacing = 3;

void add_to_average(std::optional<Nanos>& average, Nanos value) {
  average = average ? *average + (value - *average) / 4 : value;
}

}  // namespace

// What was measured before an island fell behind says nothing about it now.
void BatchPlanner::Island::measure(std::optional<Nanos>& average, Nanos value) const {
  if (has_missed || left_out_since) {
    average.reset();
  }
  add_to_average(average, value);
}

// One island while a round is planned.
struct BatchPlanner::Slot {
  Candidate candidate;
  Island* island = nullptr;
  Nanos micro_batch_time = 0;
  Nanos upload = 0;
  Nanos download = 0;  // Includes the encoding, which delays an offer just as much.
  Nanos now = 0;
  Quota quota;
  bool has_slow_link = false;
  bool is_probed = false;  // It gets a sample of a fixed batch, to be measured again.

  Nanos time_of(std::uint64_t samples) const {
    const double full = static_cast<double>(samples) / static_cast<double>(candidate.micro_batch);
    const double passes = std::lerp(full, std::ceil(full), candidate.fixed_share);
    return from_seconds(std::min(passes * seconds(micro_batch_time), 1e7));
  }
  // Anything beyond what was permitted before needs the new weights.
  Nanos offer_at(std::uint64_t samples) const {
    const std::uint64_t more = samples - island->permitted;
    return std::max(island->done_at, now + (more > 0 ? download : 0)) + time_of(more);
  }
  Nanos arrival(std::uint64_t more = 0) const { return offer_at(quota.samples + more) + upload; }
  // The samples of its first micro-batch.
  std::uint64_t pass() const { return std::min(candidate.micro_batch, quota.samples); }
  double samples_per_s() const {
    return static_cast<double>(candidate.micro_batch) / seconds(micro_batch_time);
  }
  double link_s() const { return seconds(upload + download); }
  // From a pull of one micro-batch to the arrival of its push.
  Nanos latency() const { return download + micro_batch_time + upload; }
  bool can_take_more() const { return quota.is_awaited && !candidate.is_out_of_rows; }
};

BatchPlan plan_in_turn(const BatchRequest& request, std::span<const Candidate> candidates) {
  BatchPlan plan;
  const std::uint64_t count = candidates.size();
  for (std::uint64_t i = 0; i < std::min(count, request.batch); ++i) {
    const Candidate& next = candidates[((request.round - 1) * request.batch + i) % count];
    plan.quotas[next.seat].samples = (request.batch - i + count - 1) / count;
  }
  return plan;
}

std::vector<BatchPlanner::Slot> BatchPlanner::make_slots(std::span<const Candidate> candidates,
                                                         const BatchRequest& request, Nanos now) {
  // An island of unknown speed counts as the fastest, so that it is asked and gets measured.
  std::optional<Nanos> fastest;
  for (const Candidate& it : candidates) {
    if (it.micro_batch_time && (!fastest || it.micro_batch_time < fastest)) {
      fastest = it.micro_batch_time;
    }
  }
  std::vector<Slot> slots;
  for (const Candidate& it : candidates) {
    Island& island = islands_[it.seat];
    island.backoff_left -= island.backoff_left > 0 ? 1 : 0;
    Nanos time = it.micro_batch_time.value_or(fastest.value_or(kSecond));
    if (!request.is_fixed && island.permitted == 0 && now - island.done_at > kIdlePasses * time) {
      time = fastest.value_or(time);
    }
    slots.push_back({it, &island, std::max<Nanos>(time, 1), island.upload.value_or(0),
                     island.download.value_or(0) + island.encoding.value_or(0), now, Quota{}});
    if (request.is_fixed) {
      Slot& slot = slots.back();
      island.is_awaited = false;
      island.permitted = it.held;
      island.done_at = std::min(island.done_at, now + slot.time_of(it.held));
      slot.is_probed = !request.has_probes && it.held == 0 &&
                       now - island.done_at > kIdlePasses * (slot.arrival(1) - now);
    }
  }
  return slots;
}

// A link that cannot carry a push and a broadcast in two steps sets the pace of every round that
// waits for it. If the islands with much faster links are quicker alone, it trains nothing ahead,
// and so gets no share of the next batch.
void BatchPlanner::find_slow_links(std::vector<Slot>& slots, const BatchRequest& request) {
  std::vector<Slot*> sorted;
  double all = 0;
  for (Slot& slot : slots) {
    sorted.push_back(&slot);
    all += slot.samples_per_s();
  }
  std::ranges::stable_sort(sorted, {}, &Slot::link_s);
  const auto samples = static_cast<double>(request.batch);
  // A fixed batch takes no late pushes, so the link has only one step.
  const double late_s = request.is_fixed ? 0 : samples / all;
  double faster = 0;
  auto next = sorted.begin();
  for (Slot* slot : sorted) {
    for (; 2 * (*next)->link_s() < slot->link_s(); ++next) {
      faster += (*next)->samples_per_s();
    }
    slot->has_slow_link = faster > 0 && slot->link_s() > late_s + samples / faster;
  }
}

// Gives each sample to the island that would deliver it first. Returns when the last of these
// arrives, or 0 if the islands were permitted all the samples before.
Nanos BatchPlanner::deal(std::vector<Slot>& slots, std::uint64_t samples) {
  using Entry = std::pair<Nanos, Slot*>;
  std::priority_queue<Entry, std::vector<Entry>, std::greater<>> next;
  for (Slot& slot : slots) {
    slot.quota.samples = slot.island->permitted;
    samples -= slot.quota.is_awaited ? std::min(samples, slot.quota.samples) : 0;
    if (slot.can_take_more()) {
      next.emplace(slot.is_probed ? slot.now : slot.arrival(1), &slot);
    }
  }
  Nanos end = 0;
  for (; samples > 0 && !next.empty(); --samples) {
    const auto [arrival, slot] = next.top();
    next.pop();
    ++slot->quota.samples;
    end = arrival;
    next.emplace(slot->arrival(1), slot);
  }
  return end;
}

// The round does not wait for an island that has let one wait in vain, or that is far behind.
void BatchPlanner::deal_around_late_islands(std::vector<Slot>& slots, std::uint64_t samples,
                                            Nanos now) {
  const bool has_punctual = std::ranges::any_of(
      slots, [](const Slot& it) { return it.can_take_more() && it.island->is_reliable(); });
  for (Slot& slot : slots) {
    slot.quota.is_awaited = !has_punctual || slot.island->is_reliable();
    if (!slot.quota.is_awaited) {
      // It pushes what it has. With its old quota, a slow island would never beat the lag limit.
      slot.island->permitted = std::min(slot.island->permitted, slot.candidate.micro_batch);
    }
  }
  // An island is far behind if the others could train its share too, and still be done first.
  for (Nanos end = deal(slots, samples); end != 0;) {
    Slot& last = *std::ranges::max_element(slots, {}, [](const Slot& it) {
      return it.quota.is_awaited && it.quota.samples > 0 && !it.is_probed ? it.arrival() : 0;
    });
    const Nanos arrival = last.arrival();
    const auto is_behind = [&] { return end != 0 && arrival > end + (end - now) / 8; };
    if (!is_behind() || last.is_probed || !last.quota.is_awaited) {
      return;
    }
    last.quota.is_awaited = false;
    end = deal(slots, samples);
    if (!is_behind()) {
      last.quota.is_awaited = true;
      deal(slots, samples);
      return;
    }
  }
}

// Fills each island's wait for the new weights. False if that would make over half a batch stale.
bool BatchPlanner::allow_ahead(std::vector<Slot>& slots, std::uint64_t batch) const {
  std::uint64_t total = 0;
  for (Slot& slot : slots) {
    // A restarted syncer has not measured its round trip yet.
    const Nanos published = planned_end_ + publishing_.value_or(slot.micro_batch_time);
    if (slot.candidate.is_out_of_rows || slot.has_slow_link ||
        (!slot.quota.is_awaited && !slot.island->is_reliable())) {
      continue;
    }
    const Nanos wait = std::clamp<Nanos>(
        published + slot.download - slot.offer_at(slot.quota.samples), 0, published - launched_);
    const Nanos pass_time = std::max<Nanos>(slot.time_of(slot.pass()), 1);
    const double passes = std::ceil(seconds(wait) / seconds(pass_time) - kStaleCost);
    slot.quota.ahead = std::min(static_cast<std::uint64_t>(passes), batch) * slot.pass();
    total += slot.quota.ahead;
  }
  if (2 * total <= batch) {
    return true;
  }
  // What one island loses by rounding to whole micro-batches goes to the next.
  double room = 0;
  for (Slot& slot : slots) {
    room += static_cast<double>(slot.quota.ahead * batch) / static_cast<double>(2 * total);
    const auto samples = std::min(static_cast<std::uint64_t>(room + 1e-6), slot.quota.ahead);
    slot.quota.ahead = samples - samples % slot.pass();
    room -= static_cast<double>(slot.quota.ahead);
  }
  return false;
}

// Notes which islands are left out for being slow, and probes them. An island that is as fast as
// the others has no quota only because the batch is small.
void BatchPlanner::plan_probes(std::vector<Slot>& slots, BatchPlan& plan) {
  std::vector<const Slot*> working;
  for (const Slot& slot : slots) {
    if (slot.quota.samples > 0) {
      working.push_back(&slot);
    }
  }
  std::ranges::stable_sort(working, {}, &Slot::latency);
  const Slot& usual = *working.at(working.size() / 2);
  for (Slot& slot : slots) {
    Island& island = *slot.island;
    const bool is_slow = 2 * slot.latency() > 3 * usual.latency();
    if (slot.quota.samples > 0 || (!is_slow && island.is_reliable())) {
      island.left_out_since = island.probed_at = std::nullopt;
      continue;
    }
    island.left_out_since = island.left_out_since.value_or(slot.now);
    const bool computes_slowly =
        2 * (slot.micro_batch_time - usual.micro_batch_time) > slot.latency() - usual.latency();
    const char* const measured_cause = computes_slowly ? "compute" : "link";
    const char* const other_cause = slot.candidate.is_uploading ? "link" : "late";
    plan.left_out[slot.candidate.seat] = {is_slow ? measured_cause : other_cause,
                                          *island.left_out_since};
    // A probe has one sample, since a longer one might outlast the lag limit and never arrive.
    const Nanos takes = slot.download + slot.time_of(1) + slot.upload;
    const Nanos pause = kProbeSpacing * std::min(takes, island.probe_took.value_or(takes));
    if ((is_slow || island.has_missed) && !slot.candidate.is_uploading &&
        (!island.probed_at || slot.now >= *island.probed_at + pause)) {
      island.probed_at = slot.now;
      island.probe_took.reset();
      island.ahead = 0;
      island.ahead_time = 0;
      plan.quotas[slot.candidate.seat] = {.samples = 1, .is_awaited = false, .is_probe = true};
    }
  }
}

BatchPlan BatchPlanner::plan(const BatchRequest& request, std::span<const Candidate> candidates,
                             Nanos now) {
  std::vector<Slot> slots = make_slots(candidates, request, now);
  const std::uint64_t samples = request.batch - std::min(request.late, request.batch - 1);
  if (request.awaits_all) {
    deal(slots, samples);
  } else {
    find_slow_links(slots, request);
    deal_around_late_islands(slots, samples, now);
  }
  std::uint64_t one_pass = 0;
  bool is_timed = false;
  launched_ = planned_end_ = now;
  for (const Slot& slot : slots) {
    one_pass += slot.candidate.micro_batch;
    is_timed = is_timed || slot.candidate.micro_batch_time;
    if (slot.quota.is_awaited && slot.quota.samples > 0) {
      planned_end_ = std::max(planned_end_, slot.arrival());
    }
  }
  BatchPlan plan;
  plan.duration = is_timed ? std::optional(planned_end_ - now) : std::nullopt;
  plan.is_batch_too_small = request.batch < 2 * one_pass;
  const bool overlaps = request.allows_stale && is_timed && !plan.is_batch_too_small;
  for (Slot& slot : slots) {
    const bool is_idle = slot.quota.samples == 0 && !slot.candidate.is_out_of_rows;
    if (request.is_fixed) {
      slot.quota.samples = slot.quota.is_awaited ? slot.quota.samples : 0;
    } else if (overlaps && is_idle && !request.awaits_all) {
      slot.quota = {slot.candidate.micro_batch, 0, false};  // It joins a later round.
    }
  }
  if (request.has_probes) {
    plan_probes(slots, plan);
  }
  if (is_timed) {
    deviation_ = deviation_.value_or((planned_end_ - now) / 4);
    plan.slack = std::max((planned_end_ - now) / 4, kLateDeviations * *deviation_);
  }
  std::erase_if(slots, [](const Slot& it) { return it.quota.samples == 0; });
  plan.is_round_trip_too_slow = overlaps && !allow_ahead(slots, request.batch);
  for (Slot& slot : slots) {
    slot.quota.arrival = slot.arrival();
    plan.quotas[slot.candidate.seat] = slot.quota;
    Island& island = *slot.island;
    island.done_at = slot.offer_at(slot.quota.samples);
    island.permitted = slot.quota.samples;
    island.open_round = request.round;
    island.is_awaited = island.is_awaited || slot.quota.is_awaited;
    island.ahead = slot.quota.ahead;
    island.ahead_time = slot.time_of(slot.quota.ahead);
  }
  return plan;
}

std::map<std::uint32_t, Quota> BatchPlanner::plan_backups(std::span<const Helper> helpers,
                                                          std::uint64_t samples, std::size_t most,
                                                          Nanos now) {
  const auto is_reliable = [&](const Helper& it) {
    return islands_[it.candidate.seat].backoff_left == 0 && !islands_[it.candidate.seat].has_missed;
  };
  const bool has_reliable = std::ranges::any_of(helpers, is_reliable);
  std::vector<Island> states(helpers.size());  // A backup starts from an empty sum.
  std::vector<Slot> slots;
  for (const Helper& it : helpers) {
    if (has_reliable && !is_reliable(it)) {
      continue;
    }
    const Island& island = islands_[it.candidate.seat];
    const Nanos time = std::max<Nanos>(it.candidate.micro_batch_time.value_or(kSecond), 1);
    Island& state = states[slots.size()];
    // It may have just begun a micro-batch of the next step, which it must finish.
    state.done_at = it.busy_until.value_or(now) + time;
    state.is_awaited = it.busy_until.has_value();
    const Nanos upload = island.encoding.value_or(0) + island.upload.value_or(0);
    const Nanos download = island.left_out_since ? island.download.value_or(0) : 0;
    slots.push_back({it.candidate, &state, time, upload, download, now, Quota{}});
  }
  std::ranges::stable_sort(slots, {}, [](const Slot& it) { return it.arrival(1); });
  slots.resize(std::min(slots.size(), most));
  deal(slots, samples);
  std::map<std::uint32_t, Quota> out;
  for (const Slot& slot : slots) {
    if (slot.quota.samples > 0 && !slot.island->is_awaited) {
      out[slot.candidate.seat] = {.samples = slot.quota.samples, .arrival = slot.arrival()};
      // It discards what it has trained ahead, and trains that again after the backup.
      Island& island = islands_[slot.candidate.seat];
      island.ahead = island.permitted;
      island.ahead_time = slot.time_of(island.ahead);
    }
  }
  return out;
}

void BatchPlanner::offered(std::uint32_t seat, std::uint64_t round, Nanos encoding, Nanos now) {
  Island& island = islands_[seat];
  island.measure(island.encoding, encoding);
  island.offered_at = now;
  island.is_awaited = false;
  if (round >= island.open_round) {  // Otherwise the push has crossed a newer pull.
    island.open_round = 0;
    island.permitted = std::exchange(island.ahead, 0);
    island.done_at = now + std::exchange(island.ahead_time, 0);
  }
}

void BatchPlanner::received(std::uint32_t seat, Nanos now) {
  if (const auto it = islands_.find(seat); it != islands_.end() && it->second.offered_at != 0) {
    Island& island = it->second;
    island.measure(island.upload, now - island.offered_at);
    island.has_missed = false;
    if (island.probed_at) {
      island.probe_took = now - *island.probed_at;
    }
  }
}

void BatchPlanner::delivered(std::uint32_t seat, bool is_merged) {
  if (const auto it = islands_.find(seat); it != islands_.end()) {
    Island& island = it->second;
    island.backoff_left = is_merged ? 0 : island.backoff;
    island.backoff =
        is_merged ? island.backoff * 3 / 4 : std::min(2 * island.backoff + 4, kBackoffRoundsMax);
  }
}

void BatchPlanner::failed(std::uint32_t seat) {
  delivered(seat, false);
  if (const auto it = islands_.find(seat); it != islands_.end()) {
    it->second.backoff_left = it->second.backoff;  // Already the next attempt does without it.
  }
}

void BatchPlanner::missed(std::uint32_t seat) {
  delivered(seat, false);
  if (const auto it = islands_.find(seat); it != islands_.end()) {
    it->second.has_missed = true;
  }
}

void BatchPlanner::arrived(Nanos delay) {
  if (deviation_) {
    // One stall must not make the next steps patient.
    const Nanos most = std::max(planned_end_ - launched_, kLateDeviations * *deviation_);
    *deviation_ += (std::min(std::abs(delay), most) - *deviation_) / 16;
  }
}

void BatchPlanner::published(Nanos closed, Nanos now) {
  // Uneven micro-batches make most rounds a little late. One that lost an island says nothing.
  const Nanos delay = std::clamp<Nanos>(closed - planned_end_, 0, (planned_end_ - launched_) / 4);
  add_to_average(publishing_, delay + now - closed);
}

void BatchPlanner::broadcast_took(std::uint32_t seat, Nanos time) {
  // An island is unknown during its first broadcast, which is larger than the others.
  if (const auto it = islands_.find(seat); it != islands_.end()) {
    it->second.measure(it->second.download, time);
  }
}

std::optional<Nanos> BatchPlanner::round_trip() const {
  std::vector<Nanos> times;
  for (const auto& [seat, it] : islands_) {
    if (it.encoding && it.upload && it.download && publishing_) {
      times.push_back(*it.encoding + *it.upload + *publishing_ + *it.download);
    }
  }
  std::ranges::sort(times);
  return times.empty() ? std::nullopt : std::optional(times[times.size() / 2]);
}

}  // namespace yeto::sync
