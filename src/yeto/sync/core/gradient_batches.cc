// SPDX-License-Identifier: Apache-2.0
// The rows of gradient rounds. A push names its rows, and they are settled by the commit that puts
// them into the weights. With fixed batches, the syncer also chooses them: each round trains the
// lowest positions that are not settled.
#include <algorithm>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/sync/core/gradient_rounds.h"

namespace yeto::sync {

// Makes room for a push of each candidate. If there is none, an island whose late push takes up its
// room is left out.
bool GradientRounds::fit_fixed_batch(std::vector<Candidate>& candidates) {
  const std::set<Seat> uploading = pushes_.seats_sending_late();
  for (Candidate& candidate : candidates) {
    candidate.is_uploading = uploading.contains(candidate.seat);
  }
  const auto fits = [&] {
    return buffer_use().total() + candidates.size() * model_.push_bytes(0) <= budget_.cap();
  };
  while (!fits() && broadcaster_.abort_slowest()) {
  }
  if (!fits() && uses_backups()) {
    std::erase_if(candidates, [](const Candidate& it) { return it.is_uploading; });
  }
  return fits() && !candidates.empty();
}

// False: no round can be launched yet.
bool GradientRounds::plan_fixed_batch(BatchRequest request, std::vector<Candidate> candidates) {
  if (!fit_fixed_batch(candidates)) {
    obstacle_ = "the round waits for buffer space";
    return false;
  }
  wire::RowSet later = recipe_.open_rows();
  if (const std::uint64_t epoch = recipe_.limited().trainer_epoch(); epoch > 0 && !later.empty()) {
    request.batch = std::min(request.batch, epoch - later.spans().front().first % epoch);
  }
  wire::RowSet batch = later.take_first(request.batch);
  if (request.round == recipe_.limited().max_steps) {
    later = {};
  }
  if (options_.lockstep) {
    assignments_.clear();
  }
  for (Candidate& candidate : candidates) {
    candidate.held = assignments_.rows_of(candidate.seat).intersection(batch).size();
  }
  request.batch = batch.size();
  request.late = 0;
  request.is_fixed = true;
  request.has_probes = uses_backups();
  plan_ = plan_quotas(request, candidates);
  assignments_.deal(plan_, std::move(batch), std::move(later));
  return true;
}

// A fault must not change the training. Where all islands must answer, there are no backups, so a
// batch that lacks a quota is planned again.
bool GradientRounds::repeat_if_incomplete(OpenRound& round, bool is_closing) {
  const Attempt& attempt = round.attempt;
  // A fixed roster waits for a lost island to return.
  const std::uint32_t awaited = attempt.open() + (is_fixed() ? attempt.count(Duty::kGone) : 0);
  if (!attempt.needs_whole_batch ||
      attempt.count(Duty::kAccepted) + (is_closing ? 0 : awaited) == attempt.duties.size()) {
    return false;
  }
  std::string missing;
  for (const auto& [seat, duty] : attempt.duties) {
    if (duty == Duty::kOutstanding) {
      continue;  // Its sum is still of use.
    }
    assignments_.erase(seat);
    if (duty == Duty::kAccepted || duty == Duty::kReceiving) {
      continue;
    }
    missing += strf("{}{}", missing.empty() ? "" : ", ", seat);
    if (roster_.find(seat)->phase != wire::Phase::kEval) {
      planner_.failed(seat);
    }
  }
  abandon(round, "the batch lacks the gradient of island " + missing);
  return true;
}

// The rows of all pushes that may still be merged.
wire::RowSet GradientRounds::rows_in_pushes() const {
  wire::RowSet rows;
  const auto add = [&](const wire::Offer& offer) {
    for (const wire::RowSpan& span :
         offer.rows ? offer.rows->spans : std::vector<wire::RowSpan>{}) {
      rows.add(span);
    }
  };
  pushes_.for_each_incoming([&](const IncomingPush& incoming) {
    if (incoming.timing != Timing::kCancelled) {
      add(incoming.offer);
    }
  });
  std::ranges::for_each(pushes_.carried().offers(), add);
  for (const OpenRound& round : rounds()) {
    for (const auto& [seat, push] : round.pushes) {
      add(push.offer);
    }
    std::ranges::for_each(round.carried, add, &Push::offer);
  }
  return rows;
}

// A sum cannot be taken apart, so one wrong row costs the whole push.
std::string GradientRounds::rows_objection(const wire::Offer& offer, Seat seat) const {
  if (!offer.rows) {
    return has_fixed_batches() && offer.bytes > 0 ? "it does not name its rows" : "";
  }
  const std::optional<wire::RowSet> rows = wire::RowSet::parse(offer.rows->spans);
  if (!rows) {
    return "not a valid list of rows";
  }
  if (has_fixed_batches()) {
    return *rows == assignments_.of(seat).quota ? "" : "its rows are not those of its quota";
  }
  const auto held =
      wire::RowSet::from_ranges(rows_.leases().held_by(seat), rows_.leases().state().rows);
  return held.without(rows_in_pushes()).contains(*rows)
             ? ""
             : "some of its rows are merged already, or belong to another island";
}

}  // namespace yeto::sync
