// SPDX-License-Identifier: Apache-2.0
// What gradient rounds add to the others: the recipe, the quotas, and the optimizer's step.
#include <algorithm>
#include <cmath>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/sync/core/core.h"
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

std::string Core::exchange_objection(const wire::Hello& hello) const {
  const auto has = [&](const char* name) {
    return std::ranges::any_of(hello.contract, [&](const auto& pair) { return pair.name == name; });
  };
  if (has(wire::kGradientContract) == has_one_optimizer(options_.exchange) &&
      has(wire::kLocalOptimizerContract) == trains_alone(options_.exchange)) {
    return {};
  }
  if (trains_alone(options_.exchange)) {
    return "this run has one island with its own optimizer; start it with --exchange none";
  }
  return strf("this run exchanges {0}; start the island with --exchange {0}",
              exchange_name(options_.exchange));
}

// The first recipe of a term stands, so a resumed run may be longer than it was.
void Core::take_recipe(Member& member, const wire::Recipe& recipe) {
  std::string fault =
      merges_weights(options_.exchange) ? "it exchanges weights" : wire::recipe_fault(recipe);
  if (fault.empty() && training_) {
    fault = wire::training_difference(*training_, recipe.training);
  }
  const std::optional<wire::SampleCounts>& samples = recipe.training.samples;
  if (fault.empty() && samples) {
    fault = data_.objection(member.seat, 1, samples->epoch_samples);
  } else if (fault.empty() && trains_alone(options_.exchange) && data_.state().rows != 0) {
    fault = "the run counts its rows, but the island does not know the length of an epoch";
  }
  if (!fault.empty()) {
    tape(TapeLeave{member.seat, "refused training settings: " + fault});
    return exclude(member, "this island's training settings do not fit the run: " + fault,
                   "other training settings");
  }
  if (!training_) {
    training_ = std::make_shared<const wire::Training>(recipe.training);
  }
  if (samples) {
    data_.set_rows(samples->epoch_samples);
  }
  member.micro_batch = recipe.micro_batch;
}

// The run's recipe with --total-steps as a limit too.
wire::Training Core::limited_training() const {
  wire::Training out = *training_;
  if (options_.total_steps != 0 && (out.max_steps == 0 || options_.total_steps < out.max_steps)) {
    out.max_steps = options_.total_steps;
  }
  return out;
}

bool Core::reaches_limit(std::uint64_t step, std::uint64_t tokens) const {
  const auto reached = [](std::uint64_t done, std::uint64_t limit) {
    return limit != 0 && done >= limit;
  };
  return training_ && (reached(step, options_.total_steps) || reached(step, training_->max_steps) ||
                       reached(tokens, training_->max_tokens));
}

bool Core::has_trained_enough() const {
  return reaches_limit(global_step_, ledger_.merged) ||
         (has_fixed_batches() && open_rows().empty());
}

std::uint64_t Core::late_samples() const {
  std::uint64_t samples = carried_.samples();
  const auto add = [&](const auto& entry) {
    const Incoming& it = entry.second;
    if (it.fate == Fate::kLate && gradient_objection(it.offer).empty()) {
      samples += samples_of(it.offer);
    }
  };
  std::ranges::for_each(incoming_, add);
  std::ranges::for_each(inspections_, add);
  return samples;
}

Candidate Core::candidate_of(const Member& member) {
  // The mean is slow to forget a warm-up or a stall.
  const std::optional<Nanos> time =
      std::min(member.mean_step_time, std::optional(member.step_time.value_or(0) * 3 / 2));
  return {member.seat, member.micro_batch, time, member.limit};
}

std::optional<std::vector<Seat>> Core::plan_batch() {
  const bool awaits_all = options_.has_equal_quotas() || fixed();
  // Otherwise the first island to be ready would train the first batch alone.
  const bool is_starting = rounds_this_term_ == 0 && now_ < started_at_ + kFirstRoundPatience &&
                           !is_faster_without_missing_islands();
  std::vector<Candidate> candidates;
  bool anyone_has_rows = false;
  for (const auto& [seat, member] : roster_.members()) {
    if (!member.drained.empty() || (has_fixed_batches() && member.limit)) {
      continue;
    }
    if (member.micro_batch > 0 && may_capture(member, 0)) {
      candidates.push_back(candidate_of(member));
      anyone_has_rows = anyone_has_rows || !member.limit;
    } else if ((awaits_all || (is_starting && member.conn)) && live(member) &&
               member.quarantined_until_round < next_round_) {
      launch_obstacle_ = strf("the round waits for island {}", seat);
      return std::nullopt;
    }
  }
  if (!anyone_has_rows || !training_) {
    launch_obstacle_ = "no island is ready to train";
    return std::nullopt;
  }
  if (layout_ && training_->tensors.size() != layout_->tensors.size()) {
    unfit_ = "the islands' RECIPE does not have one entry for each tensor";
    return std::nullopt;
  }
  const BatchRequest request{global_step_ + 1, training_->batch, late_samples(),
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

BatchPlan Core::plan_quotas(const BatchRequest& request, std::span<const Candidate> candidates) {
  return options_.has_equal_quotas() ? plan_in_turn(request, candidates)
                                     : planner_.plan(request, candidates, now_);
}

void Core::apply_plan(OpenRound& round) {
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

// The automatic quorum of a few islands is all of them, and one that hangs would stop the rest.
// `duration` is the planned one or, while no speed is known, the time until the first push.
void Core::limit_wait(Attempt& attempt, Nanos duration) const {
  if (attempt.overdue_at == 0 && !attempt.sweep && options_.quorum == 0 &&
      !round_options_.quorum_all) {
    // Each repetition of a fixed batch waits longer, so that wrong estimates cannot stop the run.
    const Nanos patience = attempt.needs_whole_batch ? Nanos{attempt.attempt} + 1 : 1;
    attempt.overdue_at = attempt.launched + patience * (3 * duration + options_.lease);
  }
}

wire::GradientPull Core::gradient_pull(Seat seat) const {
  if (has_fixed_batches()) {
    const auto given = assignments_.find(seat);
    const Assignment rows = given == assignments_.end() ? Assignment{} : given->second;
    return {rows.quota.size(), rows.ahead.size(), last_step_.lr, last_step_.grad_norm};
  }
  const Quota& quota = plan_.quotas.at(seat);
  return {quota.samples, quota.ahead, last_step_.lr, last_step_.grad_norm};
}

std::string Core::gradient_objection(const wire::Offer& offer) const {
  if (merges_weights(options_.exchange) || offer.bytes == 0) {
    return {};
  }
  if (!training_ || !offer.gradient || offer.round == 0 ||
      !wire::is_valid(*offer.gradient, *training_)) {
    return "not a valid gradient push";
  }
  return oldest_version(offer) + options_.max_lag < next_base(0) ? "lag" : "";
}

OptimizerStep Core::optimizer_step(OpenRound& round) {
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
  const double middle = static_cast<double>(ledger_.merged) + static_cast<double>(tokens) / 2;
  const double lr =
      learning_rate(limited_training(), versions_[0] + 1, middle, settled_rows().size());
  round.tape.step = StepRecord{sum.samples, static_cast<double>(sum.stale) / samples, lr, 0.0};
  const double denominator = sum.denominator > 0 ? sum.denominator : 1.0;  // The sum is zero then.
  return {training_, denominator, lr, std::min(kLookAhead * mean_lag_.value_or(0.0), 1.0)};
}

void Core::note_step(const OpenRound& round, const StepRecord& step) {
  planner_.published(merge_began_, now_);
  for (const auto& [seat, quota] : plan_.quotas) {
    if (quota.is_awaited && !uses_backups() && !round.attempt.sweep && !roster_.find(seat)->limit) {
      planner_.delivered(seat, round.pushes.contains(seat));
    }
  }
  last_step_ = step;
  add_to_average(stale_share_, step.stale_share);
  add_to_average(step_s_, seconds(now_ - round.attempt.launched));
  add_to_average(slow_share_, plan_.is_round_trip_too_slow ? 1.0 : 0.0);
}

// Without fixed batches, what islands report counts, which includes discarded work. Until the first
// RECIPE of a term, the counts of the checkpoint stand.
bool Core::counts_merged_tokens() const {
  return trains_alone(options_.exchange) ||
         (exchanges_gradients(options_.exchange) && (!training_ || training_->samples));
}

std::uint64_t Core::run_tokens() const {
  if (kept_.newer_weights) {
    return kept_.newer_weights->tokens;
  }
  if (!counts_merged_tokens()) {
    return roster_.run_tokens();
  }
  std::uint64_t sum = 0;
  for (const auto& [seat, tokens] : merged_tokens_) {
    sum += tokens;
  }
  return sum;
}

GradientStatus Core::gradient_status() const {
  GradientStatus out;
  if (training_) {
    out.batch = training_->batch;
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
