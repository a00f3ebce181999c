// SPDX-License-Identifier: Apache-2.0
// The trainer of an island: steps, boundaries, the end. It calls the client as sync/boundary does.
#include <algorithm>
#include <cmath>
#include <utility>

#include "yeto/sync/sim/island.h"
#include "yeto/sync/sim/world.h"

namespace yeto::sync::sim {
namespace {

constexpr std::uint32_t kAttemptsAfterFinal = 2;
constexpr Nanos kNoDeadline = Nanos{1} << 62;

}  // namespace

// ---- steps

std::uint64_t Island::rows_of_step() const {
  return shape_.rows * (exchanges_gradients(exchange_) ? samples_now_ : 1);
}

// Data leases: rows for the next step, and those that a packing trainer has open beside them.
// False: they have to come first.
bool Island::has_rows() {
  if (shape_.rows == 0 || !rows_now_.empty()) {
    return true;
  }
  const std::uint64_t wanted = rows_of_step() + shape_.held;
  while (rows_open_.size() < wanted) {
    const std::uint64_t missing = wanted - rows_open_.size();
    client::Actions actions = client_->want_rows(world_.plan().rows, missing);
    carry(actions);
    const auto rows = client_->take_rows(missing);
    if (!rows) {
      break;
    }
    for (std::uint64_t i = 0; i < rows->count; ++i) {
      rows_open_.push_back({rows->epoch, rows->first + i, 1, 1});
    }
  }
  if (rows_open_.size() < wanted && !client_->rows_exhausted()) {
    return false;
  }
  choose_rows();
  return !rows_now_.empty();
}

// Any of the open rows may be in the sequences that are full.
void Island::choose_rows() {
  while (rows_now_.size() < rows_of_step() && !rows_open_.empty()) {
    std::swap(rows_open_[rng_.below(rows_open_.size())], rows_open_.back());
    rows_now_.push_back(rows_open_.back());
    rows_open_.pop_back();
  }
}

void Island::begin_step(Nanos at) {
  const bool gradients = exchanges_gradients(exchange_);
  if (gradients && samples_now_ == 0) {
    samples_now_ = client_->samples_wanted();
    client_->resume_training(local_time(clock_, at));
    if (samples_now_ == 0) {
      state_ = State::kWaiting;
      return;
    }
  }
  if (!has_rows()) {
    const bool nothing_left = client_->waits_for_rows();
    const bool gives_up = world_.plan().breakage == Breakage::kEmptyGrantEnds && nothing_left;
    if (client_->rows_exhausted() || gives_up) {
      return finish(true);
    }
    if (nothing_left) {
      world_.checks().touched(shape_.seat, kNoDeadline);  // from now on it may have nothing to push
    }
    state_ = State::kWaiting;
    return gradients ? turn() : void();  // Without rows it pushes what it has.
  }
  state_ = State::kTraining;
  client_->resume_training(local_time(clock_, at));
  double factor = 1.0;
  if (shape_.step_jitter > 0.0) {
    factor += shape_.step_jitter * (2.0 * rng_.uniform() - 1.0);
  }
  factor *= at < slow_until_ ? kSlowdown : 1;
  if (gradients) {
    const auto filled = static_cast<double>(samples_now_) / static_cast<double>(shape_.micro_batch);
    factor *= std::lerp(filled, 1.0, shape_.fixed_share);
  }
  step_ends_ =
      std::max(at, hung_until_) + std::max<Nanos>(1, from_seconds(seconds(shape_.step) * factor));
  if (has_one_optimizer(exchange_) || client_->lockstep() || world_.trainer() != nullptr) {
    plan_boundary();
  }
}

void Island::take_step(Nanos at) {
  for (const client::RowRange& rows : rows_now_) {
    world_.checks().rows_trained(rows);
  }
  const bool counted = client_->step(shape_.tokens, local_time(clock_, at), rows_now_);
  YETO_CHECK(counted, "an island trained rows that it did not take");
  if (exchanges_gradients(exchange_)) {
    add_micro_batch();
  }
  rows_now_.clear();
  ++steps_;
  world_.checks().trained(shape_.seat, shape_.tokens);
  if (shape_.snapshot_steps != 0 && client_->local_step() % shape_.snapshot_steps == 0) {
    snapshot_step_ = client_->local_step();
  }
  if (!values_ || has_one_optimizer(exchange_)) {
    return;
  }
  if (Observer* trainer = world_.trainer()) {
    trainer->on_step(index_, steps_ - 1, *values_);
  } else {
    values_->train();
  }
}

// Steps that ended before now without anything that waited for their boundary.
void Island::catch_up() {
  while (state_ == State::kTraining && boundary_at_ == 0 && step_ends_ < world_.now()) {
    const Nanos at = step_ends_;
    take_step(at);
    if (is_at_limit()) {
      return finish(true);
    }
    if (alone_too_long()) {
      state_ = State::kWaiting;
      client_->set_phase(wire::Phase::kPaused, local_now());
      return;
    }
    begin_step(at);
  }
}

bool Island::is_at_limit() const {
  return shape_.limit_steps != 0 && client_->local_step() >= shape_.limit_steps;
}

bool Island::alone_too_long() const {
  return !client_->connected() && world_.now() - alone_since_ > world_.plan().max_alone;
}

// ---- boundaries

bool Island::something_waits() const {
  if (client_->draining() || client_->ended() || refused_for_good_ ||
      !client_->lockstep_fault().empty() || client_->lockstep()) {
    return true;
  }
  for (std::uint32_t i = 0; i < client_->fragment_count(); ++i) {
    const client::FragmentState& fragment = client_->fragment(i);
    if (fragment.pull || fragment.turn || fragment.share > 0 || fragment.ready ||
        fragment.init_attempt || fragment.reset) {
      return true;
    }
  }
  return false;
}

void Island::plan_boundary() {
  if (boundary_at_ != 0) {
    return;
  }
  boundary_at_ = step_ends_;
  later(boundary_at_, [this] { at_boundary(); });
}

void Island::at_boundary() {
  if (state_ != State::kTraining || boundary_at_ == 0 || world_.now() < boundary_at_) {
    return;
  }
  boundary_at_ = 0;
  take_step(world_.now());
  turn();
  if (state_ != State::kTraining) {
    return;
  }
  if (is_at_limit()) {
    return finish(true);
  }
  if (client_->draining() && !client_->must_wait()) {
    return finish(false);
  }
  if (client_->must_wait()) {
    state_ = State::kWaiting;
    return look_for_end();
  }
  if (client_->is_state_wanted()) {
    send_state();
  }
  begin_step(world_.now());
  look();
}

void Island::look() {
  if (in_turn_) {
    turn_again_ = true;
    return;
  }
  switch (state_) {
    case State::kDown:
    case State::kOver:
      return;
    case State::kTraining:
      if (something_waits()) {
        plan_boundary();
      }
      break;
    case State::kJoining:
      turn();
      try_ready();
      break;
    case State::kWaiting:
      turn();
      if (state_ == State::kWaiting && client_->draining() && !client_->must_wait()) {
        finish(false);
      } else if (state_ == State::kWaiting && !client_->must_wait() && !alone_too_long()) {
        begin_step(world_.now());
      }
      break;
    case State::kFinishing:
      turn();
      break;
  }
  look_for_end();
}

// What is due while the trainer stands still.
void Island::turn() {
  in_turn_ = true;
  do {
    turn_again_ = false;
    client::Actions actions = client_->boundary();
    for (client::Action& action : actions) {
      if (!client::is_value_work(action)) {
        carry_out(action);
      }
    }
    for (const client::Action& action : actions) {
      if (client::is_value_work(action)) {
        do_value_work(action);
        turn_again_ = true;
      }
    }
  } while (turn_again_);
  in_turn_ = false;
}

void Island::try_ready() {
  if (state_ != State::kJoining || !client_->ready() ||
      (trains_alone(exchange_) && !load_state())) {
    return;
  }
  world_.note_ready(world_.now() - started_at_);
  world_.checks().touched(shape_.seat, world_.now());
  if (client_->draining() || is_at_limit()) {
    client_->resume_training(local_now());
    return finish(is_at_limit());
  }
  begin_step(world_.now());
  send_beat();
  if (state_ == State::kTraining && something_waits()) {
    plan_boundary();
  }
}

// ---- the end

void Island::finish(bool limit) {
  state_ = State::kFinishing;
  boundary_at_ = 0;
  world_.checks().touched(shape_.seat, kNoDeadline);
  if (trains_alone(exchange_)) {
    if (!upload_ || world_.plan().breakage != Breakage::kLastStateNotSent) {
      send_state();
    }
    client_->set_final_digest(upload_->weights_digest());
  }
  client::Actions actions = client_->finalize(limit);
  carry(actions);
  turn();
  look_for_end();
}

void Island::look_for_end() {
  if (!has_process() || in_turn_) {
    return;
  }
  const bool over = client_->finishing() && client_->acknowledged();
  if (over) {
    const bool gone = !client_->connected() && failed_since_session_ >= kAttemptsAfterFinal;
    if (client_->ended() || refused_for_good_ || gone) {
      acknowledged_ = true;
      world_.note_acknowledged();
      end("the final values are acknowledged");
    }
    return;
  }
  if (refused_for_good_) {
    return end("refused: " + end_reason_);
  }
  if (client_->ended()) {
    return end("the syncer ended the run: " + client_->end_reason());
  }
  if (!client_->finishing() && !client_->lockstep_fault().empty()) {
    return end(client_->lockstep_fault());
  }
}

}  // namespace yeto::sync::sim
