// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/row_ledger.h"

#include <algorithm>
#include <utility>

namespace yeto::sync {
namespace {

// 1 unless both are measured. The micro-batches of islands that push gradients may differ in size.
double relative_speed(const Member& member, const Member& to) {
  const auto speed = [](const Member& it) {
    return static_cast<double>(std::max<std::uint64_t>(it.micro_batch, 1)) /
           seconds(*it.mean_step_time);
  };
  return member.mean_step_time > 0 && to.mean_step_time > 0 ? speed(member) / speed(to) : 1;
}

// There were no rows for it when it asked, and it has nothing left to train.
bool waits_for_rows(const Member& member) {
  return member.present() && member.limit && member.rows_wanted != 0;
}

}  // namespace

std::optional<Exclusion> RowLedger::on_message(Member& member, const wire::Data& data,
                                               bool has_fixed_batches) {
  const Seat seat = member.seat;
  const DataRange told{data.epoch, data.first, data.count};
  if (!options_.data_leases) {
    out_.emit(
        Close{*member.conn, "this run hands out no data: its learners split the rows by seat"});
  } else if (has_fixed_batches) {
    out_.emit(
        Close{*member.conn, "this run has fixed batches, so its islands do not ask for rows"});
  } else if (data.action == wire::DataAction::kRequest) {
    return grant_data(member, data);
  } else if (data.action == wire::DataAction::kComplete) {
    record(seat, "complete", leases_.complete(seat, told));
  } else if (data.action == wire::DataAction::kReturn) {
    record(seat, "return", leases_.give_back(seat, told));
  } else {
    out_.emit(Close{*member.conn, "a learner may not grant data"});
  }
  return std::nullopt;
}

std::optional<Exclusion> RowLedger::grant_data(Member& member, const wire::Data& data) {
  const Seat seat = member.seat;
  if (std::string objection = leases_.objection(seat, data.count, data.rows); !objection.empty()) {
    out_.tape(TapeLeave{seat, "refused data: " + objection});
    return Exclusion{seat, std::move(objection), "asked for other data"};
  }
  leases_.set_rows(data.rows);
  const DataRange range = next_rows(member, data.count);
  member.rows_wanted = range.count == 0 ? data.count : 0;
  if (range.count > 0) {
    granted(member, range);
  }
  send_grant(member, range);
  return std::nullopt;
}

// Leases shrink towards the end of the data, so that the islands finish together. A slower island
// gets none once the others would soon have to wait for it: it still has up to half of `wanted`.
DataRange RowLedger::next_rows(const Member& member, std::uint64_t wanted) {
  constexpr std::uint64_t kMostShrinking = 8;
  constexpr std::uint64_t kSmallLease = 16;
  constexpr double kMuchFaster = 1.5;
  double speeds = 1;  // As multiples of this island's.
  double fastest = 1;
  for (const auto& [seat, other] : roster_.members()) {
    if (seat != member.seat && other.conn && roster_.live(other, out_.now(), false) &&
        (!other.limit || waits_for_rows(other))) {
      const double speed = lockstep_ ? 1 : relative_speed(other, member);
      speeds += speed;
      fastest = std::max(fastest, speed);
    }
  }
  const auto fair = static_cast<std::uint64_t>(static_cast<double>(leases_.left()) / speeds / 2);
  if (fastest > kMuchFaster && fair < wanted / 2) {
    return {};
  }
  const std::uint64_t least = std::max(wanted / kMostShrinking, std::min(wanted, kSmallLease));
  const bool shares_rows = roster_.present_count() > 1;
  return leases_.grant(member.seat, shares_rows ? std::clamp(fair, least, wanted) : wanted,
                       leases_.state().rows);
}

// An idle island trains a slow island's unmerged rows instead of waiting for its upload. It takes
// few at a time, and the newest first, because the older ones may still arrive.
DataRange RowLedger::take_over(const Member& member, const Member& slow, std::uint64_t wanted) {
  constexpr std::uint64_t kStepsAsked = 4;  // An island asks for at least so many steps' rows.
  const DataRange newest = leases_.held_by(slow.seat).back();
  const std::uint64_t step_or_more = (wanted + kStepsAsked - 1) / kStepsAsked;
  const std::uint64_t count = std::min(step_or_more, newest.count);
  const DataRange taken{newest.epoch, newest.first + newest.count - count, count};
  record(slow.seat, "lost", leases_.give_back(slow.seat, taken));
  return leases_.grant(member.seat, count, leases_.state().rows);
}

// A slow island that has trained all its rows, and has not pushed them all.
const Member* RowLedger::slow_holder() const {
  for (const SeatRange& lease : leases_.state().out) {
    if (const Member* member = roster_.find(lease.seat); member->takes_turns && member->limit) {
      return member;
    }
  }
  return nullptr;
}

void RowLedger::granted(Member& member, const DataRange& range) {
  record(member.seat, "grant", {range});
  if (member.limit && !lockstep_) {
    roster_.leave_limit(member, out_.now());
  }
}

// Rows that have come back, or were kept for a faster island, go to those that wait for some.
void RowLedger::grant_returned() {
  if (lockstep_) {
    return;
  }
  for (auto& [seat, member] : roster_.members()) {
    if (!member.conn || !waits_for_rows(member)) {
      continue;
    }
    const Member* const slow = leases_.left() > 0 || member.takes_turns ? nullptr : slow_holder();
    const DataRange range = slow != nullptr ? take_over(member, *slow, member.rows_wanted)
                                            : next_rows(member, member.rows_wanted);
    if (range.count > 0) {
      member.rows_wanted = 0;
      granted(member, range);
      send_grant(member, range);
    }
  }
}

void RowLedger::send_grant(const Member& member, const DataRange& range) {
  wire::Data grant;
  grant.action = wire::DataAction::kGrant;
  grant.epoch = range.epoch;
  grant.first = range.first;
  grant.count = range.count;
  grant.rows = leases_.state().rows;
  out_.emit(Send{*member.conn, grant});
}

void RowLedger::record(Seat seat, const char* why, const std::vector<DataRange>& ranges) {
  for (const DataRange& range : ranges) {
    checkpoints_.mark_changed();
    out_.tape(TapeData{seat, why, range});
  }
}

// A resumed session keeps what it holds; a grant that was lost on the way comes again.
void RowLedger::resend(const Member& member) {
  for (const DataRange& range : leases_.held_by(member.seat)) {
    send_grant(member, range);
  }
}

wire::RowSet RowLedger::settled() const {
  return wire::RowSet::from_ranges(leases_.state().settled, leases_.state().rows);
}

// With a seat, the tape says that it has trained them.
void RowLedger::settle(const wire::RowSet& rows, std::optional<Seat> seat) {
  for (const DataRange& range :
       rows.without(settled()).to_ranges<DataRange>(leases_.state().rows)) {
    leases_.settle(range);
    if (seat) {
      out_.tape(TapeData{*seat, "complete", range});
    }
  }
}

void RowLedger::begin_sweep(bool is_requested) {
  is_sweep_for_rows_ =
      options_.data_leases && !lockstep_ && !is_requested && roster_.all_reached_limit();
  settle_until_.reset();
  told_durable_at_.reset();
}

// The run does not finish while rows can still come back, unless the islands that are here may
// train no more. If all are lost, it waits for them, as it does earlier in the run.
RowLedger::AfterSweep RowLedger::after_sweep(std::uint64_t global_step, const StateSource& source) {
  const bool are_back = !leases_.state().returned.empty();
  const auto can_train = [](const auto& entry) {
    return waits_for_rows(entry.second) || (entry.second.present() && !entry.second.limit);
  };
  const bool are_all_done =
      roster_.present_count() > 0 && std::ranges::none_of(roster_.members(), can_train);
  if (!is_sweep_for_rows_ || (!are_back && leases_.state().out.empty()) || are_all_done) {
    return AfterSweep::kFinish;
  }
  if (are_back || !roster_.all_reached_limit()) {
    return AfterSweep::kTrain;
  }
  settle_until_ = settle_until_.value_or(out_.now() + options_.final_timeout);
  if (out_.now() >= *settle_until_) {
    out_.trouble("some trained rows are not confirmed as merged; see `data` in the status");
    return AfterSweep::kFinish;
  }
  return await_confirmations(global_step, source);
}

// Islands confirm their merged rows once they have heard that the merge is durable. If they do not,
// a push was dropped, and they are asked once more.
RowLedger::AfterSweep RowLedger::await_confirmations(std::uint64_t global_step,
                                                     const StateSource& source) {
  if (checkpoints_.durable_step() < global_step) {
    told_durable_at_.reset();
    if (!checkpoints_.is_writing() &&
        (!checkpoints_.has_failed() || checkpoints_.age() >= kSecond)) {
      checkpoints_.save(source);
    }
  } else if (!told_durable_at_) {
    told_durable_at_ = out_.now();
    out_.request_heartbeat();
  } else if (out_.now() >= *told_durable_at_ + options_.lease) {
    told_durable_at_.reset();
    for (const SeatRange& range : leases_.state().out) {
      roster_.find(range.seat)->drained.clear();
    }
    return AfterSweep::kSweepAgain;
  }
  return AfterSweep::kWait;
}

}  // namespace yeto::sync
