// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/weight_rounds.h"

#include <algorithm>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/sync/round/durability.h"

namespace yeto::sync {

Durability WeightRounds::durability() const {
  const bool commits = commits_each_merge(ExchangeMode::kWeights, model_.layout->values());
  return options_.durability.value_or(commits ? Durability::kCommit : Durability::kInterval);
}

std::optional<wire::Refused> WeightRounds::refusal(const wire::Hello& hello) const {
  if (!has_contract(hello, wire::kGradientContract) &&
      !has_contract(hello, wire::kLocalOptimizerContract)) {
    return std::nullopt;
  }
  return wire::Refused{wire::RefuseCode::kContract,
                       0,
                       "this run exchanges weights; start the island with --exchange weights",
                       {}};
}

// In lockstep, a member that makes no step hangs only if a round waits for it.
bool WeightRounds::is_live(const Member& member) const {
  return roster_.live(member, out_.now(), lockstep_ && owes_push(member.seat));
}

std::optional<Exclusion> WeightRounds::on_message(Member& member, const wire::Message& message) {
  if (std::holds_alternative<wire::Recipe>(message)) {
    return refuse_recipe(member.seat, "it exchanges weights");
  }
  return Rounds::on_message(member, message);
}

std::optional<std::vector<Seat>> WeightRounds::capture(std::uint32_t fragment) {
  const std::tuple inputs{roster_.changes(), broadcaster_.queue().completions(), next_round(),
                          fragment, startup_.is_recent()};
  // In lockstep the rounds in flight say who is live.
  if (lockstep_ || inputs != capture_inputs_) {
    capture_obstacle_.clear();
    capture_lacks_steps_ = false;
    capture_inputs_ = inputs;
    captured_ = find_members(fragment);
  }
  if (!captured_) {
    obstacle_ = capture_obstacle_;
  }
  return captured_;
}

std::optional<std::vector<Seat>> WeightRounds::find_members(std::uint32_t fragment) {
  const auto fragments = model_.fragments();
  const std::uint64_t steps = lockstep_ ? 0 : steps_to_capture(round_options_, fragments);
  std::vector<Seat> eligible;
  std::uint32_t candidates = 0;
  std::uint32_t not_training_yet = 0;
  for (const auto& [seat, member] : roster_.members()) {
    if (!may_capture(member, fragment)) {
      not_training_yet +=
          member.conn && is_live(member) && member.phase == wire::Phase::kLoad ? 1 : 0;
      continue;
    }
    ++candidates;
    if (member.limit || member.phase == wire::Phase::kWait ||
        Roster::steps_since_join(member) >= steps) {
      eligible.push_back(seat);
    }
  }
  if (is_fixed() && eligible.size() < options_.fixed_roster.size()) {
    capture_obstacle_ =
        strf("{} of {} islands of the fixed roster have trained enough steps for a round",
             eligible.size(), options_.fixed_roster.size());
    capture_lacks_steps_ = true;
    return std::nullopt;
  }
  const bool first = !has_launched() && !lockstep_;
  if (first && startup_.is_recent() && (not_training_yet > 0 || eligible.size() < candidates)) {
    capture_obstacle_ = "the first round waits until every island is training";
    return std::nullopt;
  }
  if (lockstep_ && candidates < options_.learners) {
    capture_obstacle_ = "lockstep waits for every learner";
    return std::nullopt;
  }
  const std::uint32_t needed = std::min(quorum_of(round_options_, candidates), candidates);
  if (eligible.empty() || eligible.size() < needed) {
    capture_obstacle_ =
        strf("{} of {} islands have trained enough steps for a round", eligible.size(), needed);
    capture_lacks_steps_ = true;
    return std::nullopt;
  }
  return eligible;
}

std::optional<Nanos> WeightRounds::pace() const {
  if (lockstep_ || pace_seen_ != roster_.news()) {
    pace_ = measure_pace();
    pace_seen_ = roster_.news();
  }
  return pace_;
}

std::optional<Nanos> WeightRounds::measure_pace() const {
  std::vector<Nanos> times;
  std::uint32_t members = 0;
  for (const auto& [seat, member] : roster_.members()) {
    if (!member.limit && is_live(member)) {
      ++members;
      if (member.mean_step_time) {
        times.push_back(*member.mean_step_time);
      }
    }
  }
  return pace_of(std::move(times), std::min(quorum_of(round_options_, members), members));
}

// In lockstep fragment p of cycle k is pushed after local step ceil((k + (p+1)/F)·H) exactly.
void WeightRounds::set_work(wire::Pull& ask, Seat) const {
  if (lockstep_ && ending_.stage() != Ending::Stage::kSweeping) {
    const std::uint64_t fragments = model_.fragments();
    ask.at_step = (ask.round * options_.sync_interval_steps + fragments - 1) / fragments;
  }
}

double WeightRounds::factor_of(const OpenRound& round, const Push& late) const {
  return late_factor(round.attempt.base_version - late.offer.base_version, options_.merge_alpha,
                     options_.delta_blended);
}

void WeightRounds::on_published(const OpenRound& round, Nanos merge_began) {
  const std::uint32_t fragment = round.attempt.fragment;
  published_[fragment] = {model_.versions[fragment], out_.now() - merge_began};
}

void WeightRounds::on_broadcast(const BroadcastTransfer& transfer) {
  const auto commit = published_.find(transfer.fragment);
  if (commit != published_.end() && commit->second.version == transfer.version) {
    sync_time_ = commit->second.merged_for + (out_.now() - transfer.began);
    published_.erase(commit);
  }
  if (lockstep_) {
    roster_.progressed(*roster_.find(transfer.seat), out_.now());  // It was waiting, not hanging.
  }
}

void WeightRounds::describe(CoreStatus& status, Nanos now) const {
  Rounds::describe(status, now);
  if (options_.total_steps != 0) {
    status.total_steps = options_.total_steps + model_.fragments();
  }
  status.waits_for_steps = capture_lacks_steps_ && status.waiting_for == capture_obstacle_;
}

}  // namespace yeto::sync
