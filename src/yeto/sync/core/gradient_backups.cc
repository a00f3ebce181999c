// SPDX-License-Identifier: Apache-2.0
// A fixed batch does not wait for a late or lost island. Islands that have finished train its rows
// too, and the first answer counts. An island has one pull at a time, and its duty is that pull's.
#include <algorithm>
#include <cmath>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/sync/core/gradient_rounds.h"

namespace yeto::sync {
namespace {

// The status names an island that has been left out for so long.
constexpr Nanos kSlowAfter = 5 * kSecond;

// Shorter delays come from the network and the operating system.
Nanos least_slack(Nanos lease) { return std::min(lease / 20, kSecond / 4); }

using enum Share::State;

}  // namespace

bool GradientRounds::needs_whole_batches() const {
  return has_fixed_batches() && options_.quorum == 0 && !options_.grace_cap;
}

// A restarted syncer waits for missing islands only as long as they would shorten its first step.
bool GradientRounds::is_faster_without_missing_islands() const {
  const std::optional<Nanos> first_join_at = startup_.first_join_at();
  if (!uses_backups() || model_.global_step == 0 || !first_join_at || has_trained_enough()) {
    return false;
  }
  double samples_per_s = 0;
  auto missing = static_cast<double>(startup_.awaited_count());
  double ready = 0;
  for (const auto& [seat, member] : roster_.members()) {
    // Weights are sent only after the start.
    if (member.micro_batch > 0 && member.step_time > 0 &&
        (!startup_.is_over() || may_capture(member, 0))) {
      samples_per_s += static_cast<double>(member.micro_batch) / seconds(*member.step_time);
      ++ready;
    } else if (member.present()) {
      ++missing;
    }
  }
  const double saved_samples =
      static_cast<double>(recipe_.training()->batch) * missing / (missing + ready);
  return ready > 0 && seconds(out_.now() - *first_join_at) * samples_per_s >= saved_samples;
}

void GradientRounds::open_shares(OpenRound& round) {
  round.shares = BatchShares(plan_.duration ? std::max(plan_.slack, least_slack(options_.lease))
                                            : options_.lease);
  for (const auto& [seat, quota] : plan_.quotas) {
    round.shares.add({.seat = seat,
                      .attempt = round.attempt.attempt,
                      .rows = assignments_.of(seat).quota,
                      .asked_at = out_.now(),
                      .expected_at = plan_.duration ? std::optional(quota.arrival) : std::nullopt,
                      .is_probe = quota.is_probe});
  }
}

// Closes the round, asks for backups, or abandons the attempt if nobody can be asked.
void GradientRounds::advance_shares(OpenRound& round) {
  follow_duties(round);
  if (const std::vector<Share> step = round.shares.complete_step(); !step.empty()) {
    return close_with(round, step);
  }
  const std::vector<std::size_t> missing = round.shares.needing_backup(out_.now());
  const bool is_overdue = round.attempt.overdue_at != 0 && out_.now() >= round.attempt.overdue_at &&
                          round.attempt.open() < round.attempt.duties.size();
  for (std::size_t i = 0; i < missing.size(); ++i) {
    if (ask_for_backups(round, missing[i], missing.size() - i)) {
      continue;
    }
    if (const Share& share = round.shares.all()[missing[i]]; share.state == kFailed || is_overdue) {
      note_late_islands(round);
      return abandon(round, strf("the batch lacks the gradient of island {}", share.seat));
    }
  }
  if (out_.now() >= round.attempt.asked + options_.round_timeout) {
    ask_again(round);
  }
}

// Ends the shares whose pushes have arrived, or will not come any more.
void GradientRounds::follow_duties(OpenRound& round) {
  for (std::size_t i = 0; i < round.shares.all().size(); ++i) {
    const Share& share = round.shares.all()[i];
    const Duty duty = round.attempt.duties.find(share.seat)->second;
    if (share.state != kOpen || duty == Duty::kOutstanding || duty == Duty::kReceiving) {
      continue;
    }
    Member& member = *roster_.find(share.seat);
    if (duty != Duty::kAccepted) {
      round.shares.failed(i);
      round.attempt.duties.set(share.seat, Duty::kDropped);
      round.reserved -= model_.push_bytes(0);
      assignments_.erase(share.seat);
      if (!share.is_probe && member.phase != wire::Phase::kEval) {
        planner_.failed(share.seat);
      }
      continue;
    }
    round.shares.arrived(i, out_.now());
    if (share.is_probe) {
      // The mean is of the time before the island was left out.
      const double part =
          std::lerp(1.0 / static_cast<double>(member.micro_batch), 1.0, member.fixed_share);
      const Nanos whole = from_seconds(seconds(out_.now() - share.asked_at) / part);
      member.mean_step_time = std::min(member.step_time, std::optional(whole));
      pushes_.drop(round.pushes.extract(share.seat).mapped(), "it was a probe");
      round.reserved -= model_.push_bytes(0);
    } else if (!share.backs_up && plan_.duration) {
      planner_.arrived(out_.now() - *share.expected_at);
    }
  }
}

// The islands that can take more rows, now or after their own.
std::vector<Helper> GradientRounds::find_helpers(const OpenRound& round) const {
  std::map<Seat, Helper> helpers;
  for (const auto& [seat, member] : roster_.members()) {
    if (member.micro_batch > 0 && !member.limit && may_capture(member, 0)) {
      helpers[seat] = {candidate_of(member), std::nullopt};
    }
  }
  for (const Share& share : round.shares.all()) {
    const auto helper = helpers.find(share.seat);
    if (helper == helpers.end()) {
      continue;
    }
    if (share.is_probe) {
      if (share.state == kOpen && round.attempt.duties.is(share.seat, Duty::kReceiving)) {
        helpers.erase(helper);
      }
    } else if (share.state == kFailed || round.shares.is_late(share, out_.now())) {
      helpers.erase(helper);
    } else if (share.state == kOpen) {
      helper->second.busy_until = std::max(share.expected_at.value_or(0), out_.now() + 1);
    }
  }
  std::vector<Helper> out;
  out.reserve(helpers.size());
  for (const auto& [seat, helper] : helpers) {
    out.push_back(helper);
  }
  return out;
}

// Divides the rows of a share, which is one of `waiting` that need helpers. The part of an island
// that is still busy is divided again later. False: there is no island, or no buffer space.
bool GradientRounds::ask_for_backups(OpenRound& round, std::size_t index, std::size_t waiting) {
  const auto room = [&] { return (budget_.cap() - buffer_use().total()) / model_.push_bytes(0); };
  const std::vector<Helper> helpers = find_helpers(round);
  while (!helpers.empty() && room() == 0 && broadcaster_.abort_slowest()) {
  }
  if (helpers.empty() || room() == 0) {
    return false;
  }
  wire::RowSet rows = round.shares.rows_without_backup(index);
  const std::size_t most =
      std::max<std::size_t>(1, std::min<std::size_t>(room(), helpers.size()) / waiting);
  for (const auto& [seat, quota] : planner_.plan_backups(helpers, rows.size(), most, out_.now())) {
    Member& member = *roster_.find(seat);
    for (std::size_t i = 0; i < round.shares.all().size(); ++i) {
      if (const Share& probe = round.shares.all()[i]; probe.seat == seat && probe.state == kOpen) {
        round.shares.failed(i);  // The new pull replaces it.
        round.reserved -= model_.push_bytes(0);
      }
    }
    if (round.attempt.duties.find(seat) == round.attempt.duties.end()) {
      round.tape.expected.push_back(seat);
      ++member.expected;
    }
    assignments_.assign_backup(seat, rows.take_first(quota.samples), ++round.backups);
    round.shares.add({.seat = seat,
                      .attempt = attempt_of(round, seat),
                      .rows = assignments_.of(seat).quota,
                      .asked_at = out_.now(),
                      .expected_at = quota.arrival,
                      .backs_up = index});
    round.attempt.duties.set(seat, Duty::kOutstanding);
    round.reserved += model_.push_bytes(0);
    pull(round, member);
  }
  return true;
}

void GradientRounds::note_late_islands(const OpenRound& round) {
  for (const Share& share : round.shares.all()) {
    if (round.shares.is_late(share, out_.now())) {
      planner_.missed(share.seat);
    }
  }
}

// Merges the pushes of these shares, and drops the others.
void GradientRounds::close_with(OpenRound& round, const std::vector<Share>& step) {
  note_late_islands(round);
  std::multimap<Seat, Push> unused = std::exchange(round.pushes, {});
  std::set<Seat> replaced;
  for (const Share& share : step) {
    const auto [first, last] = unused.equal_range(share.seat);
    const auto push = std::find_if(first, last, [&](const auto& entry) {
      return entry.second.offer.attempt == share.attempt;
    });
    YETO_CHECK(push != last, "a share that has arrived has a push");
    round.pushes.insert(unused.extract(push));
    if (share.backs_up) {
      replaced.insert(round.shares.all()[*share.backs_up].seat);
    } else {
      planner_.delivered(share.seat, true);
    }
  }
  for (const auto& [seat, push] : unused) {
    constexpr const char* kReason = "another island delivered its rows first";
    round.tape.dropped.push_back({seat, kReason});
    pushes_.drop(push, kReason);
  }
  for (const auto& [seat, duty] : round.attempt.duties) {
    if (duty == Duty::kOutstanding) {
      assignments_.erase(seat);  // It has trained nothing ahead.
    }
    const bool is_merged = round.pushes.contains(seat);
    roster_.find(seat)->responded += is_merged ? 1 : 0;
    round.attempt.duties.set(seat, is_merged ? Duty::kAccepted : Duty::kGone);
  }
  std::string seats;
  for (const Seat seat : replaced) {
    seats += strf("{}{}", seats.empty() ? "" : ", ", seat);
  }
  round.attempt.quorum_at = out_.now();
  start_merge(round, seats.empty() ? "all live members answered"
                                   : "other islands trained the rows of island " + seats);
}

// Why steps have done without this island for a while, or empty.
std::string GradientRounds::slowness_of(Seat seat) const {
  const auto it = plan_.left_out.find(seat);
  const bool lasts = it != plan_.left_out.end() && out_.now() - it->second.since >= kSlowAfter;
  return lasts && ending_.stage() == Ending::Stage::kTraining ? it->second.cause : "";
}

}  // namespace yeto::sync
