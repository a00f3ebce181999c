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

// In lockstep, it cannot answer before it has the results of all earlier rounds.
bool WeightRounds::owes_push(Seat seat) const {
  if (!lockstep_) {
    return Rounds::owes_push(seat);
  }
  return !rounds().empty() && rounds().front().attempt.duties.is(seat, Duty::kOutstanding) &&
         broadcaster_.queue().lag(seat) == 0U;
}

void WeightRounds::on_join(const Admission& admission, const wire::Hello& hello) {
  Rounds::on_join(admission, hello);
  slow_.on_join(admission);
}

void WeightRounds::forget_process(Seat seat) {
  Rounds::forget_process(seat);
  slow_.forget_process(seat);
}

void WeightRounds::on_offer(const OfferArrived& event, Member& member) {
  const wire::Offer& offer = event.offer;
  const bool answers_turn =
      offer.kind == wire::TransferKind::kPush && offer.round == 0 && offer.attempt != 0;
  const std::optional<double> share =
      answers_turn && form_objection(offer).empty() ? slow_.take_turn(member, offer) : std::nullopt;
  if (!share) {
    return Rounds::on_offer(event, member);
  }
  ++member.pushes;
  accept_late(event, member,
              ending_.is_past_training() ? "final" : rows_objection(offer, member.seat), *share);
}

void WeightRounds::advance() {
  const std::uint64_t round = rounds().empty() ? next_round() : rounds().front().attempt.round;
  slow_.advance(pace(),
                {static_cast<std::uint32_t>((round - 1) % model_.fragments()), is_committing()});
  Rounds::advance();
}

// A round does not wait for an island that has turned out to be slow.
bool WeightRounds::try_close(OpenRound& head) {
  for (const auto& [seat, duty] : head.attempt.duties) {
    const bool is_open = duty == Duty::kOutstanding || duty == Duty::kReceiving;
    if (is_open && roster_.find(seat)->takes_turns) {
      head.attempt.duties.set(seat, duty == Duty::kReceiving ? Duty::kTrailing : Duty::kGone);
    }
  }
  return Rounds::try_close(head);
}

// Any other island would lose its work to a broadcast that comes without a pull.
bool WeightRounds::merges_without_members(std::uint32_t fragment) const {
  const auto has_work = [&](const auto& entry) {
    const Member& member = entry.second;
    return !member.takes_turns && is_live(member) && has_weights(member.seat) &&
           !member.drained.contains(fragment);
  };
  return pushes_.carried().has_turn(fragment) && std::ranges::none_of(roster_.members(), has_work);
}

std::uint64_t WeightRounds::run_tokens() const {
  const std::uint64_t trained = Rounds::run_tokens();
  return trained - std::min(trained, slow_.unmerged_tokens());
}

std::optional<Exclusion> WeightRounds::on_message(Member& member, const wire::Message& message) {
  if (std::holds_alternative<wire::Recipe>(message)) {
    return refuse_recipe(member.seat, "it exchanges weights");
  }
  return Rounds::on_message(member, message);
}

std::optional<std::vector<Seat>> WeightRounds::capture(std::uint32_t fragment) {
  if (merges_without_members(fragment)) {
    return std::vector<Seat>();
  }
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
    if (!member.limit && !member.takes_turns && is_live(member)) {
      ++members;
      if (member.mean_step_time) {
        times.push_back(*member.mean_step_time);
      }
    }
  }
  const auto pace = pace_of(times, std::min(quorum_of(round_options_, members), members));
  const bool is_automatic = round_options_.quorum == 0 && !round_options_.quorum_all;
  return pace && is_automatic ? std::min(*pace, pace_of_most_steps(std::move(times))) : pace;
}

// In lockstep fragment p of cycle k is pushed after local step ceil((k + (p+1)/F)·H) exactly.
void WeightRounds::set_work(wire::Pull& ask, Seat) const {
  if (lockstep_ && ending_.stage() != Ending::Stage::kSweeping) {
    const std::uint64_t fragments = model_.fragments();
    ask.at_step = (ask.round * options_.sync_interval_steps + fragments - 1) / fragments;
  }
}

double WeightRounds::factor_of(const OpenRound& round, const Push& late) const {
  if (late.share > 0) {
    return late.share;
  }
  return late_factor(round.attempt.base_version - late.offer.base_version, options_.merge_alpha,
                     options_.delta_blended);
}

// A launch chooses an interval that gives at least four merges. Where the links stretch it, the
// first merges may be the only ones.
bool WeightRounds::may_have_few_merges(const OpenRound& round) const {
  constexpr std::uint64_t kFewMerges = 4;
  const auto is_stretched = [this](const auto& entry) {
    return 2 * entry.second.offer.c_steps > 3 * std::uint64_t{options_.sync_interval_steps};
  };
  return round.attempt.base_version < kFewMerges && std::ranges::any_of(round.pushes, is_stretched);
}

void WeightRounds::on_published(const OpenRound& round, Nanos merge_began) {
  const std::uint32_t fragment = round.attempt.fragment;
  published_[fragment] = {model_.versions[fragment], out_.now() - merge_began};
  for (const auto& [seat, push] : round.pushes) {
    note_merged(push);
  }
  for (const Push& push : round.carried) {
    note_merged(push);
  }
}

void WeightRounds::note_merged(const Push& push) {
  slow_.on_merged(push);
  constexpr double kShareOfNewest = 0.25;
  const auto steps = static_cast<double>(push.offer.c_steps);
  double& mean = interval_steps_.try_emplace(push.seat, steps).first->second;
  mean += (push.share > 0 ? 1.0 : kShareOfNewest) * (steps - mean);
}

void WeightRounds::on_broadcast(const BroadcastTransfer& transfer) {
  slow_.on_broadcast(transfer);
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
  for (SeatStatus& row : status.seats) {
    row.slow = slow_.cause(row.seat);
    if (const auto steps = interval_steps_.find(row.seat); steps != interval_steps_.end()) {
      row.interval_steps = steps->second;
    }
  }
  status.waits_for_steps = capture_lacks_steps_ && status.waiting_for == capture_obstacle_;
}

}  // namespace yeto::sync
