// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/exchange.h"

#include <algorithm>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/result.h"

namespace yeto::sync {

void Exchange::restore(const CoreState& saved) {
  Ledger& ledger = accounts_.ledger = saved.ledger;
  ledger.dropped += std::exchange(ledger.waiting, 0);  // Unmerged pushes are not in a checkpoint.
  for (const SeatTokens& seat : saved.seats) {
    accounts_.merged_tokens[seat.seat] = seat.tokens;
    for (std::uint32_t i = 0; i < seat.merged_bases.size() && i < model_.fragments(); ++i) {
      if (seat.merged_bases[i] != 0) {
        accounts_.merged_bases[{seat.seat, i}] = seat.merged_bases[i];
      }
    }
  }
}

CoreState Exchange::state() const {
  CoreState out;
  out.term = options_.term;
  out.global_step = model_.weights_step();
  out.versions = model_.weights_versions();
  for (const auto& [seat, member] : roster_.members()) {
    SeatTokens row{seat, member.tokens, member.present(), {}};
    if (counts_merged_tokens()) {
      row.tokens = accounts_.merged_tokens.contains(seat) ? accounts_.merged_tokens.at(seat) : 0;
    }
    for (auto at = accounts_.merged_bases.lower_bound({seat, 0});
         at != accounts_.merged_bases.end() && at->first.first == seat; ++at) {
      row.merged_bases.resize(model_.versions.size());
      row.merged_bases[at->first.second] = at->second;
    }
    out.seats.push_back(std::move(row));
  }
  out.ledger = accounts_.ledger;
  out.forks = model_.forks;
  if (roster_.demands()) {
    out.contract = roster_.demands()->contract;
  }
  out.data = rows_.leases().state();
  out.finish_reason = ending_.requested_reason();
  out.final = ending_.is_past_training() && !ending_.has_ended();
  out.total_steps = options_.total_steps;
  out.weights_only = model_.weights_only;
  return out;
}

bool Exchange::wants_checkpoint() const {
  return !is_committing() && checkpoints_.is_interval_over() &&
         (checkpoints_.durable_step() < model_.global_step || checkpoints_.has_changes());
}

bool Exchange::keeps_seat(Seat seat) const {
  return is_fixed() ? roster_.belongs(seat) : seat < options_.learners;
}

std::optional<Exclusion> Exchange::on_message(Member& member, const wire::Message&) {
  out_.emit(Close{*member.conn, "a learner may not send that message"});
  return std::nullopt;
}

std::string Exchange::start_obstacle() const { return model_.initialised ? "" : kNoInitialWeights; }

void Exchange::check_invariants() {
  const Ledger& ledger = accounts_.ledger;
  YETO_CHECK(ledger.pushed == ledger.merged + ledger.dropped + ledger.waiting,
             "the ledger balances");
}

std::uint64_t Exchange::run_tokens() const {
  if (model_.newer_weights) {
    return model_.newer_weights->tokens;
  }
  if (!counts_merged_tokens()) {
    return roster_.run_tokens();
  }
  std::uint64_t sum = 0;
  for (const auto& [seat, tokens] : accounts_.merged_tokens) {
    sum += tokens;
  }
  return sum;
}

void Exchange::describe(CoreStatus& status, Nanos) const {
  status.ledger = accounts_.ledger;
  status.run_tokens = run_tokens();
  status.waiting_for = startup_.is_over() ? obstacle_ : startup_.obstacle();
}

std::optional<std::string> Exchange::reason_to_end() const {
  if (ending_.is_requested()) {
    return ending_.requested_reason();
  }
  if ((options_.total_steps != 0 && model_.global_step >= options_.total_steps) ||
      has_trained_enough()) {
    return "the planned steps are done";
  }
  if (roster_.all_reached_limit()) {
    return "every learner reached its limit";
  }
  return std::nullopt;
}

void Exchange::require_one_fragment() {
  if (model_.fragments() != 1) {
    ending_.reject(
        strf("gradient exchange needs a layout of one fragment, not {}", model_.fragments()));
  }
}

Exclusion Exchange::refuse_recipe(Seat seat, const std::string& fault) {
  out_.tape(TapeLeave{seat, "refused training settings: " + fault});
  return {seat, "this island's training settings do not fit the run: " + fault,
          "other training settings"};
}

bool Exchange::has_contract(const wire::Hello& hello, const char* name) {
  return std::ranges::any_of(hello.contract, [&](const auto& pair) { return pair.name == name; });
}

}  // namespace yeto::sync
