// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/core.h"

#include <algorithm>
#include <utility>

namespace yeto::sync {
namespace {

constexpr const char* kOnlyHeartbeats = "an observer may send heartbeats only";

CoreOptions with_sorted_roster(CoreOptions options) {
  if (!options.fixed_roster.empty()) {
    std::sort(options.fixed_roster.begin(), options.fixed_roster.end());
    options.learners = static_cast<std::uint32_t>(options.fixed_roster.size());
  }
  return options;
}

}  // namespace

Core::Core(CoreOptions options, std::optional<Restored> restored, Nanos now)
    : options_(with_sorted_roster(std::move(options))),
      rules_(exchange_rules(options_)),
      out_(now),
      roster_(RosterOptions{.run_id = options_.run_id,
                            .lease = options_.lease,
                            .lockstep = rules_.lockstep,
                            .fixed = options_.fixed_roster}),
      next_heartbeat_(now + options_.heartbeat),
      exchange_(make_exchange({options_, out_, roster_, model_, budget_, broadcaster_, checkpoints_,
                               rows_, ending_, fixed_roster_, startup_})) {
  if (restored) {
    restore(*restored);
  }
}

void Core::restore(const Restored& restored) {
  const CoreState& saved = restored.state;
  roster_.demand({restored.layout.fingerprint(), restored.layout.values(), saved.contract,
                  tensor_hashes(restored.layout), saved.contract.empty()});
  model_.restore(restored, options_.term);
  adopt_layout();
  rows_.leases().restore(saved.data);
  exchange_->restore(saved);
  checkpoints_.restore(model_.weights_step());
  ending_.restore(saved);
  for (const SeatTokens& seat : saved.seats) {
    roster_.restore(seat.seat, seat.tokens);
    if (!exchange_->keeps_seat(seat.seat)) {
      roster_.leave(seat.seat, "the run was resumed with fewer islands");
    } else if (seat.active) {
      startup_.await(seat.seat);
    }
  }
}

void Core::adopt_layout() {
  broadcaster_.on_layout();
  roster_.set_steps_to_capture(steps_to_capture(rules_.rounds, model_.fragments()));
  budget_.set_sizes(
      buffer_sizes(*model_.layout, model_.push_codec, model_.broadcast_codec, options_.pipeline));
  exchange_->on_layout();
}

std::vector<Action> Core::on(const Event& event, Nanos now) {
  out_.set_time(now);
  if (ending_.has_ended()) {
    return {};
  }
  std::visit([this](const auto& it) { handle(it); }, event);
  exclude(exchange_->on_event(event));
  advance();
  std::vector<Action> actions = out_.take();
  if (!actions.empty()) {  // Any change of a push or a buffer causes an action.
    exchange_->check_invariants();
  }
  return actions;
}

// One look at everything that may follow from an event, in the order in which work flows.
void Core::advance() {
  ending_.end_if_rejected();
  if (ending_.has_ended()) {
    return;
  }
  for (const Seat seat : roster_.expire(out_.now())) {
    lose(seat);
  }
  watch_fixed_roster();
  if (ending_.has_ended()) {
    return;
  }
  if (initial_weights_.advance()) {
    exchange_->on_reset();
  }
  try_start();
  startup_.is_over() ? exchange_->advance() : ending_.end_if_requested();
  if (ending_.has_ended()) {
    return;
  }
  if (startup_.is_over()) {
    broadcaster_.send(ending_.is_past_training());
  }
  if (model_.initialised && !checkpoints_.is_writing() && exchange_->wants_checkpoint()) {
    checkpoints_.save(*exchange_);
  }
  exchange_->send_updates();
  ending_.send_finals(*exchange_);
  // The last steps after a restart may have done without islands that are about to reconnect.
  ending_.end_if_acknowledged(*exchange_,
                              startup_.awaits_reconnects() && exchange_->uses_backups());
  if (!ending_.has_ended() && (out_.take_heartbeat_request() || out_.now() >= next_heartbeat_)) {
    send_heartbeats();
  }
}

void Core::watch_fixed_roster() {
  // Once there are final weights, an island may have taken them and be gone for good.
  if (options_.fixed_roster.empty() || ending_.origin() == Ending::Origin::kFinished ||
      ending_.is_past_training()) {
    return fixed_roster_.stop_waiting();
  }
  const bool has_begun = startup_.is_over() || ending_.origin() != Ending::Origin::kNewRun;
  fixed_roster_.watch(exchange_->live_test(), has_begun, out_.now());
  exchange_->ask_returned_seats();
  if (!fixed_roster_.failure() || exchange_->is_committing() || checkpoints_.is_writing()) {
    return;
  }
  // What was committed is saved before the run ends.
  if (checkpoints_.durable_step() == model_.global_step || checkpoints_.has_failed()) {
    return ending_.end(4, *fixed_roster_.failure());
  }
  checkpoints_.save(*exchange_);
}

void Core::try_start() {
  if (startup_.is_over()) {
    return;
  }
  std::uint32_t islands = 0;
  for (const auto& [seat, member] : roster_.members()) {
    islands += member.conn && exchange_->is_live(member) ? 1 : 0;
  }
  startup_.try_start({exchange_->start_obstacle(), islands, model_.global_step > 0,
                      exchange_->is_faster_without_missing_islands()});
}

void Core::send_heartbeats() {
  next_heartbeat_ = out_.now() + options_.heartbeat;
  wire::SyncerBeat beat;
  beat.term = options_.term;
  beat.global_step = model_.global_step;
  beat.durable_step = checkpoints_.durable_step();
  beat.run_tokens = exchange_->run_tokens();
  for (const auto& [seat, member] : roster_.members()) {
    if ((exchange_->is_live(member) || member.done) && !ending_.skips_final(seat)) {
      beat.live.push_back(seat);
    }
  }
  for (const auto& [seat, member] : roster_.members()) {
    if (member.conn && member.present()) {
      out_.emit(Send{*member.conn, beat});
    }
  }
  for (const ConnId observer : observers_) {
    out_.emit(Send{observer, beat});
  }
}

Nanos Core::next_deadline() const {
  const Nanos next = std::min(next_heartbeat_, roster_.next_deadline());
  return std::max(startup_.is_over() ? exchange_->next_deadline(next) : next, out_.now());
}

void Core::handle(const HelloArrived& event) {
  if (event.hello.role == wire::Role::kLearner) {
    return admit_learner(event);
  }
  admit_guest(event);
}

void Core::handle(const ConnClosed& event) {
  controllers_.erase(event.conn);
  observers_.erase(event.conn);
  const auto seat = roster_.disconnect(event.conn);
  forget_connection(event.conn, true);
  if (!seat) {
    return;
  }
  broadcaster_.pause(*seat);
  ending_.forget_reader(*seat);
  initial_weights_.drop_donor(*seat, "its connection closed: " + event.reason);
}

void Core::handle(const Heard& event) {
  roster_.heard(event.conn, out_.now());
  initial_weights_.on_heard(event);
}

void Core::handle(const MessageArrived& event) {
  if (controllers_.contains(event.conn)) {
    if (const auto* finish = std::get_if<wire::Finish>(&event.message)) {
      ending_.request({finish->mode, finish->reason});
      out_.emit(Send{event.conn, wire::Goodbye{"the run is finishing"}});
      out_.emit(Close{event.conn, "done"});
    }
    return;
  }
  if (observers_.contains(event.conn)) {
    if (!std::holds_alternative<wire::LearnerBeat>(event.message)) {
      out_.emit(Close{event.conn, kOnlyHeartbeats});
    }
    return;
  }
  Member* member = roster_.by_conn(event.conn);
  if (member == nullptr) {
    return;
  }
  roster_.heard(event.conn, out_.now());
  on_message(*member, event.message);
}

void Core::on_message(Member& member, const wire::Message& message) {
  if (const auto* beat = std::get_if<wire::LearnerBeat>(&message)) {
    roster_.beat(*member.conn, *beat, out_.now());
  } else if (const auto* leave = std::get_if<wire::Leave>(&message)) {
    static constexpr const char* kReasons[] = {"done", "preempted", "error"};
    const std::string reason = kReasons[static_cast<int>(leave->reason)];
    const ConnId conn = *member.conn;
    const bool preempted = leave->reason == wire::LeaveReason::kPreempted;
    out_.tape(
        TapeLeave{member.seat, reason, preempted ? std::optional(leave->notice_ms) : std::nullopt});
    roster_.leave(member.seat, reason);
    forget_process(member.seat);
    out_.emit(Send{conn, wire::Goodbye{"goodbye"}});
    out_.emit(Close{conn, reason});
  } else if (const auto* limit = std::get_if<wire::Limit>(&message)) {
    roster_.reach_limit(member, *limit);
  } else if (const auto* ack = std::get_if<wire::FinalAck>(&message)) {
    ending_.on_acknowledgement(member, *ack);
  } else if (const auto* metric = std::get_if<wire::Metric>(&message)) {
    if (metric->json == "{}") {
      note_progress(member);
    } else {
      out_.tape(TapeMetric{member.seat, metric->json});
    }
  } else {
    exclude(exchange_->on_message(member, message));
  }
}

// The island works on a long step, so the end of the run waits for it too.
void Core::note_progress(Member& member) {
  roster_.progressed(member, out_.now());
  if (!member.done) {
    ending_.note_progress();
    exchange_->on_progress();
  }
}

void Core::handle(const OfferArrived& event) {
  Member* member = roster_.by_conn(event.conn);
  if (member == nullptr) {
    return observers_.contains(event.conn) ? out_.emit(Close{event.conn, kOnlyHeartbeats})
                                           : out_.refuse(event, "no session");
  }
  roster_.heard(event.conn, out_.now());
  if (event.offer.kind == wire::TransferKind::kPush ||
      event.offer.kind == wire::TransferKind::kState) {
    return exchange_->on_offer(event, *member);
  }
  initial_weights_.on_offer(event, *member);
}

void Core::handle(const TransferSent& event) {
  if (const std::optional<BroadcastTransfer> arrived = broadcaster_.on_sent(event)) {
    exchange_->on_broadcast(*arrived);
  }
  ending_.on_sent(event);
}

void Core::handle(const LayoutLoaded& event) {
  if (initial_weights_.on_layout(event)) {
    adopt_layout();
  }
}

void Core::handle(const ImagesMade& event) {
  if (initial_weights_.on_images(event) &&
      checkpoints_.stage() == Checkpoints::Stage::kNothingSaved) {
    checkpoints_.save(*exchange_);  // Version 0 is durable before round 1.
  }
}

void Core::handle(const Checkpointed& event) {
  if (checkpoints_.on_written(event)) {
    exchange_->on_checkpoint();
  }
}

}  // namespace yeto::sync
