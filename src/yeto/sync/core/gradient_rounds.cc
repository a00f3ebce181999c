// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/gradient_rounds.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/sync/core/learning_rate.h"
#include "yeto/wire/recipe.h"

namespace yeto::sync {
namespace {

// The weight of the newest round in the moving averages.
constexpr double kNewestShare = 0.125;
// Times the mean lag. A gradient from behind the master weights harms more than one from ahead.
constexpr double kLookAhead = 2;

void add_to_average(std::optional<double>& average, double value) {
  average = std::lerp(average.value_or(value), value, kNewestShare);
}

std::uint64_t samples_of(const wire::Offer& offer) {
  return offer.gradient ? offer.gradient->samples : 0;
}

}  // namespace

std::optional<wire::Refused> GradientRounds::refusal(const wire::Hello& hello) const {
  if (has_contract(hello, wire::kGradientContract) &&
      !has_contract(hello, wire::kLocalOptimizerContract)) {
    return std::nullopt;
  }
  return wire::Refused{wire::RefuseCode::kContract,
                       0,
                       "this run exchanges gradients; start the island with --exchange gradients",
                       {}};
}

void GradientRounds::forget_process(Seat seat) {
  Rounds::forget_process(seat);
  planner_.forget(seat);
}

void GradientRounds::on_layout() {
  Rounds::on_layout();
  require_one_fragment();
}

std::optional<Exclusion> GradientRounds::on_message(Member& member, const wire::Message& message) {
  const auto* recipe = std::get_if<wire::Recipe>(&message);
  if (recipe == nullptr) {
    return Rounds::on_message(member, message);
  }
  if (const std::string fault = recipe_.objection(member.seat, *recipe); !fault.empty()) {
    return refuse_recipe(member.seat, fault);
  }
  recipe_.accept(member, *recipe);
  return std::nullopt;
}

// ---- quotas

std::uint64_t GradientRounds::late_samples() const {
  std::uint64_t samples = pushes_.carried().samples();
  pushes_.for_each_incoming([&](const IncomingPush& it) {
    if (it.timing == Timing::kLate && content_objection(it.offer).empty()) {
      samples += samples_of(it.offer);
    }
  });
  return samples;
}

Candidate GradientRounds::candidate_of(const Member& member) {
  // The mean is slow to forget a warm-up or a stall.
  const std::optional<Nanos> time =
      std::min(member.mean_step_time, std::optional(member.step_time.value_or(0) * 3 / 2));
  return {member.seat, member.micro_batch, time, member.fixed_share, member.limit};
}

std::optional<std::vector<Seat>> GradientRounds::capture(std::uint32_t) {
  const bool awaits_all = options_.lockstep || is_fixed();
  // Otherwise the first island to be ready would train the first batch alone.
  const bool is_starting =
      !has_launched() && startup_.is_recent() && !is_faster_without_missing_islands();
  std::vector<Candidate> candidates;
  bool anyone_has_rows = false;
  for (const auto& [seat, member] : roster_.members()) {
    if (!member.drained.empty() || (has_fixed_batches() && member.limit)) {
      continue;
    }
    if (member.micro_batch > 0 && may_capture(member, 0)) {
      candidates.push_back(candidate_of(member));
      anyone_has_rows = anyone_has_rows || !member.limit;
    } else if ((awaits_all || (is_starting && member.conn)) && is_live(member) &&
               member.quarantined_until_round < next_round()) {
      obstacle_ = strf("the round waits for island {}", seat);
      return std::nullopt;
    }
  }
  if (!anyone_has_rows || !recipe_.training()) {
    obstacle_ = "no island is ready to train";
    return std::nullopt;
  }
  if (model_.layout && recipe_.training()->tensors.size() != model_.layout->tensors.size()) {
    ending_.reject("the islands' RECIPE does not have one entry for each tensor");
    return std::nullopt;
  }
  const BatchRequest request{model_.global_step + 1, recipe_.training()->batch, late_samples(),
                             options_.max_lag > 0, awaits_all || options_.quorum_all};
  if (!has_fixed_batches()) {
    plan_ = plan_quotas(request, candidates);
  } else if (!plan_fixed_batch(request, std::move(candidates))) {
    return std::nullopt;
  }
  std::vector<Seat> seats;
  seats.reserve(plan_.quotas.size());
  for (const auto& [seat, quota] : plan_.quotas) {
    seats.push_back(seat);
  }
  return seats;
}

BatchPlan GradientRounds::plan_quotas(const BatchRequest& request,
                                      std::span<const Candidate> candidates) {
  return options_.lockstep ? plan_in_turn(request, candidates)
                           : planner_.plan(request, candidates, out_.now());
}

void GradientRounds::ask(OpenRound& round, const std::vector<Seat>& seats) {
  Rounds::ask(round, seats);
  if (round.attempt.sweep) {
    return;
  }
  Attempt& attempt = round.attempt;
  for (const auto& [seat, duty] : attempt.duties) {
    if (const Quota& quota = plan_.quotas.at(seat); !quota.is_awaited && !quota.is_probe) {
      attempt.duties.set(seat, Duty::kGone);
    }
  }
  if (uses_backups()) {
    open_shares(round);
  }
  attempt.needs_whole_batch = needs_whole_batches();
  attempt.overdue_at = 0;
  if (plan_.duration) {
    limit_wait(attempt, *plan_.duration);
  }
}

void GradientRounds::set_work(wire::Pull& ask, Seat seat) const {
  if (has_fixed_batches()) {
    const RowAssignments::Assignment& rows = assignments_.of(seat);
    ask.gradient = wire::GradientPull{rows.quota.size(), rows.ahead.size(), last_step_.lr,
                                      last_step_.grad_norm};
    ask.rows = wire::RowList{assignments_.rows_of(seat).spans()};
  } else {
    const Quota& quota = plan_.quotas.at(seat);
    ask.gradient =
        wire::GradientPull{quota.samples, quota.ahead, last_step_.lr, last_step_.grad_norm};
  }
}

// The planned duration includes the broadcast. If the quorum is later than planned, the other
// islands probably are too.
std::optional<Nanos> GradientRounds::pace() const {
  const Nanos age = rounds().empty() ? 0 : out_.now() - rounds().front().attempt.launched;
  return plan_.duration ? std::optional(std::max(*plan_.duration, age)) : std::nullopt;
}

// The automatic quorum of a few islands is all of them, and one that hangs would stop the rest.
// `duration` is the planned one or, while no speed is known, the time until the first push.
void GradientRounds::limit_wait(Attempt& attempt, Nanos duration) const {
  if (attempt.overdue_at == 0 && !attempt.sweep && options_.quorum == 0 &&
      !round_options_.quorum_all) {
    // Each repetition of a fixed batch waits longer, so that wrong estimates cannot stop the run.
    const Nanos patience = attempt.needs_whole_batch ? Nanos{attempt.attempt} + 1 : 1;
    attempt.overdue_at = attempt.launched + patience * (3 * duration + options_.lease);
  }
}

// ---- pushes

void GradientRounds::on_offer(const OfferArrived& event, Member& member) {
  if (const wire::Offer& offer = event.offer; offer.kind == wire::TransferKind::kPush) {
    const Nanos encoding = offer.gradient ? Nanos{offer.gradient->encode_us} * 1000 : 0;
    planner_.offered(member.seat, offer.round, encoding, out_.now());
  }
  Rounds::on_offer(event, member);
}

std::string GradientRounds::content_objection(const wire::Offer& offer) const {
  if (offer.bytes == 0) {
    return {};
  }
  if (!recipe_.training() || !offer.gradient || offer.round == 0 ||
      !wire::is_valid(*offer.gradient, *recipe_.training())) {
    return "not a valid gradient push";
  }
  return oldest_version(offer) + options_.max_lag < next_base(0) ? "lag" : "";
}

Duty GradientRounds::receiving_duty(const OpenRound& round, Seat seat) const {
  return !is_fixed() && round.attempt.duties.is(seat, Duty::kGone) ? Duty::kTrailing
                                                                   : Duty::kReceiving;
}

void GradientRounds::accept_push(OpenRound& round, const Push& push) {
  Rounds::accept_push(round, push);
  limit_wait(round.attempt, out_.now() - round.attempt.launched);
}

void GradientRounds::drop_late(const Push& push, const std::string& reason) {
  if (!uses_backups()) {
    planner_.delivered(push.seat, false);
  }
  Rounds::drop_late(push, reason);
}

// ---- steps

bool GradientRounds::try_close(OpenRound& head) {
  if (!head.shares.all().empty()) {
    advance_shares(head);
    return !rounds().empty() && rounds().front().attempt.duties.empty();  // It was abandoned.
  }
  const Decision decision = decide_on(head);
  if (repeat_if_incomplete(head, decision.kind == Decision::Kind::kClose ||
                                     decision.kind == Decision::Kind::kAbandon)) {
    return true;
  }
  carry_out(head, decision);
  return false;
}

void GradientRounds::abandon(OpenRound& round, const std::string& reason) {
  Rounds::abandon(round, reason);
  if (uses_backups()) {
    assignments_.clear();  // Backups and probes have the rows of other islands.
  }
}

std::optional<OptimizerStep> GradientRounds::optimizer_step(OpenRound& round) {
  wire::GradientPush sum;
  std::uint64_t tokens = 0;
  const auto add = [&](const wire::Offer& offer) {
    const wire::GradientPush part = offer.gradient.value_or(wire::GradientPush{});
    const std::uint64_t late = round.attempt.base_version - offer.base_version;
    sum.samples += part.samples;
    sum.denominator += part.denominator;
    sum.stale += late > 0 ? part.samples : part.stale;
    sum.lag_sum += part.lag_sum + late * part.samples;
    tokens += offer.c_tokens;
  };
  for (const auto& [seat, push] : round.pushes) {
    add(push.offer);
  }
  for (const Push& push : round.carried) {
    add(push.offer);
  }
  const auto samples = static_cast<double>(sum.samples);
  add_to_average(mean_lag_, static_cast<double>(sum.lag_sum) / samples);
  const double middle =
      static_cast<double>(accounts_.ledger.merged) + static_cast<double>(tokens) / 2;
  const double lr =
      learning_rate(recipe_.limited(), model_.versions[0] + 1, middle, rows_.settled().size());
  round.tape.step = StepRecord{sum.samples, static_cast<double>(sum.stale) / samples, lr, 0.0};
  const double denominator = sum.denominator > 0 ? sum.denominator : 1.0;  // The sum is zero then.
  return OptimizerStep{recipe_.training(), denominator, lr,
                       std::min(kLookAhead * mean_lag_.value_or(0.0), 1.0)};
}

// If islands choose their own rows, each step counts as the next batch.
void GradientRounds::on_commit() {
  if (const auto& training = recipe_.training();
      training && training->samples && !options_.data_leases) {
    rows_.settle(recipe_.open_rows().take_first(training->batch), std::nullopt);
  }
}

void GradientRounds::on_published(const OpenRound& round, Nanos merge_began) {
  planner_.published(merge_began, out_.now());
  for (const auto& [seat, quota] : plan_.quotas) {
    if (quota.is_awaited && !uses_backups() && !round.attempt.sweep && !roster_.find(seat)->limit) {
      planner_.delivered(seat, round.pushes.contains(seat));
    }
  }
  last_step_ = *round.tape.step;
  add_to_average(stale_share_, last_step_.stale_share);
  add_to_average(step_s_, seconds(out_.now() - round.attempt.launched));
  add_to_average(slow_share_, plan_.is_round_trip_too_slow ? 1.0 : 0.0);
}

// ---- status

void GradientRounds::describe(CoreStatus& status, Nanos now) const {
  Rounds::describe(status, now);
  status.gradients = gradient_status();
  status.total_steps = recipe_.total_steps(model_.global_step);
  for (SeatStatus& row : status.seats) {
    row.slow = roster_.find(row.seat)->present() ? slowness_of(row.seat) : "";
  }
}

GradientStatus GradientRounds::gradient_status() const {
  GradientStatus out;
  if (recipe_.training()) {
    out.batch = recipe_.training()->batch;
  }
  out.stale_share = stale_share_;
  out.step_s = step_s_;
  if (const std::optional<Nanos> time = planner_.round_trip()) {
    out.round_trip_s = seconds(*time);
  }
  if (plan_.is_batch_too_small) {
    out.limited_by = "batch";
  } else if (slow_share_ > 0.5) {
    out.limited_by = "round_trip";
  }
  return out;
}

}  // namespace yeto::sync
