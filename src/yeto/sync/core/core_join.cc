// SPDX-License-Identifier: Apache-2.0
// Admission of learners, controllers and observers, and what is forgotten of a process that has
// gone.
#include <utility>

#include "yeto/base/format.h"
#include "yeto/sync/core/core.h"

namespace yeto::sync {
namespace {

constexpr std::size_t kMaxObservers = 64;

}  // namespace

// Why the run does not take a learner whose proof is right. The roster has further reasons.
std::optional<wire::Refused> Core::refusal(const wire::Hello& hello) const {
  if (ending_.has_acknowledged(hello.seat)) {
    return wire::Refused{
        wire::RefuseCode::kEnded,
        0,
        "the run has ended, and this island already acknowledged the final weights",
        {}};
  }
  return exchange_->refusal(hello);
}

void Core::admit_learner(const HelloArrived& event) {
  if (auto no = event.proof_ok ? refusal(event.hello) : std::nullopt) {
    out_.emit(Refuse{event.conn, std::move(*no)});
    return;
  }
  // A run keeps its contract when it moves between one island and several.
  wire::Hello hello = event.hello;
  std::erase_if(hello.contract,
                [](const auto& pair) { return pair.name == wire::kLocalOptimizerContract; });
  AdmissionResult result =
      roster_.admit(hello, event.conn, event.proof_ok, event.fresh_session, out_.now());
  if (auto* no = std::get_if<wire::Refused>(&result)) {
    out_.emit(Refuse{event.conn, std::move(*no)});
    return;
  }
  const Admission admission = std::get<Admission>(result);
  if (admission.replaced) {
    // What comes on the old connection from here on is nobody's.
    forget_connection(*admission.replaced, false);
    broadcaster_.pause(admission.seat);
    out_.emit(Close{*admission.replaced, "the seat came back on another connection"});
  }
  Member& member = *roster_.find(admission.seat);
  member.profile = hello.profile.value_or(wire::Profile{});
  member.is_local = event.is_local;
  model_.choose_codecs(options_, event.hello.values);
  startup_.on_join(admission.seat);
  budget_.note_members(roster_.present_count());
  if (!admission.resumed) {
    forget_process(admission.seat);
  } else {
    // A donor is asked again on its new connection.
    initial_weights_.drop_donor(admission.seat, "its connection was replaced");
  }
  out_.emit(Admit{event.conn, welcome_for(admission, event.hello)});
  out_.tape(
      TapeJoin{admission.seat, event.hello.incarnation, admission.resumed, event.hello.device});
  // A new process takes its learning rate from the run's tokens, so they go before the weights.
  if (!admission.same_process && roster_.run_tokens() > 0) {
    send_heartbeats();
  }
  exchange_->on_join(admission, event.hello);
}

// Controllers and observers hold no seat.
void Core::admit_guest(const HelloArrived& event) {
  const bool observes = event.hello.role == wire::Role::kObserver;
  if (event.hello.run_id != options_.run_id || !event.proof_ok) {
    const bool other_run = event.hello.run_id != options_.run_id;
    out_.emit(
        Refuse{event.conn,
               {.code = other_run ? wire::RefuseCode::kRun : wire::RefuseCode::kProof,
                .retryable = 0,
                .text = other_run ? "this syncer serves another run"
                                  : "authentication failed: the proof does not match the run token",
                .tensors = {}}});
    return;
  }
  if (observes && observers_.size() >= kMaxObservers) {
    out_.emit(
        Refuse{event.conn,
               {.code = wire::RefuseCode::kFull,
                .retryable = 1,
                .text = strf("too many observers: {} are already connected", observers_.size()),
                .tensors = {}}});
    return;
  }
  (observes ? observers_ : controllers_).insert(event.conn);
  wire::Welcome welcome;
  welcome.seat = wire::kNoSeat;
  welcome.session = event.fresh_session;
  welcome.term = options_.term;
  welcome.global_step = model_.global_step;
  welcome.durable_step = checkpoints_.durable_step();
  out_.emit(Admit{event.conn, welcome});
}

wire::Welcome Core::welcome_for(const Admission& admission, const wire::Hello& hello) const {
  const Member& member = *roster_.find(admission.seat);
  wire::Welcome welcome;
  welcome.seat = admission.seat;
  welcome.session = member.session;
  welcome.resumed = admission.resumed ? 1 : 0;
  welcome.broadcast_codec = model_.broadcast_codec;
  welcome.push_codec = model_.push_codec;
  welcome.chunk_bytes = options_.chunk_bytes;
  welcome.heartbeat_ms = static_cast<std::uint32_t>(options_.heartbeat / kMillisecond);
  welcome.lease_ms = static_cast<std::uint32_t>(options_.lease / kMillisecond);
  welcome.term = options_.term;
  if (model_.initialised) {
    welcome.versions = model_.versions;
    welcome.valid = model_.valid_versions(hello.held);
  }
  welcome.global_step = model_.global_step;
  welcome.durable_step = checkpoints_.durable_step();
  welcome.seat_tokens = member.tokens;
  welcome.settings.sync_interval_steps = options_.sync_interval_steps;
  welcome.settings.merge_alpha = options_.merge_alpha;
  welcome.settings.delta_blended = options_.delta_blended ? 1 : 0;
  welcome.settings.lockstep = rules_.lockstep ? 1 : 0;
  welcome.settings.fixed_roster = options_.fixed_roster.empty() ? 0 : 1;
  welcome.settings.max_lag = options_.max_lag;
  welcome.settings.data_leases = options_.data_leases ? 1 : 0;
  welcome.settings.total_steps = options_.total_steps;
  return welcome;
}

void Core::forget_connection(ConnId conn, bool ask_now) {
  exchange_->forget_connection(conn, ask_now);
  initial_weights_.forget_connection(conn);
}

void Core::forget_process(Seat seat) {
  exchange_->forget_process(seat);
  broadcaster_.leave(seat);
  rows_.forget_process(seat);
  ending_.forget_reader(seat);
  initial_weights_.drop_donor(seat, "it left");
}

void Core::exclude(const std::optional<Exclusion>& exclusion) {
  if (exclusion) {
    out_.emit(Refuse{*roster_.find(exclusion->seat)->conn,
                     {wire::RefuseCode::kContract, 0, exclusion->objection, {}}});
    roster_.leave(exclusion->seat, exclusion->reason);
    forget_process(exclusion->seat);
  }
}

void Core::lose(Seat seat) {
  const Member& member = *roster_.find(seat);
  out_.tape(TapeLost{seat, member.gone_reason});
  if (member.conn) {
    out_.emit(Close{*member.conn, "lease ended"});
  }
  roster_.forget_conn(seat);
  forget_process(seat);
}

}  // namespace yeto::sync
