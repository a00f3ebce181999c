// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/run/island_lifecycle.h"

#include <algorithm>
#include <array>
#include <csignal>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/result.h"

namespace yeto::fleet {
namespace {

constexpr Nanos kRecoveryWindow = 3600 * kSecond;
constexpr Nanos kHealthy = 600 * kSecond;        // After this, the recovery budget is whole again.
constexpr Nanos kRolloutProven = 600 * kSecond;  // Its heartbeats begin before its engine runs.
constexpr int kSetupFailuresMax = 2;
constexpr int kHangsMax = 2;
constexpr int kFailuresMax = 3;
constexpr int kLostMachinesMax = 6;

// An unreachable syncer and a preemption say nothing about whether the island can start.
constexpr std::array<int, 2> kNotItsFault = {69, 81};

bool failed_by_itself(const event::Exited& exited) {
  return exited.exit && exited.signal == 0 && std::ranges::count(kNotItsFault, *exited.exit) == 0;
}

// An uncaught exception, a lost rank, or a fault in native code. SIGKILL comes from outside.
bool may_blame_fast_path(const event::Exited& exited) {
  constexpr int kSignalBase = 128;  // Nodes report a signal as an exit code, like a shell.
  constexpr std::array<int, 5> kFaults = {SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGSEGV};
  const int signal = exited.signal != 0 ? exited.signal : exited.exit.value_or(0) - kSignalBase;
  return exited.boot_failure.empty() && exited.suspect != "" &&
         (exited.exit == 1 || exited.exit == error_exit_code(ErrorCode::kInternal) ||
          std::ranges::count(kFaults, signal) > 0);
}

// In the other phases an island may be waiting for the syncer, for samples or for another island.
bool computes(std::string_view phase) {
  return phase == "train" || phase == "eval" || phase == "snapshot";
}

}  // namespace

IslandLifecycle::IslandLifecycle(std::shared_ptr<const CoreConfig> config, int seat)
    : config_(std::move(config)), seat_(seat) {
  if (const auto spec = config_->specs.find(seat); spec != config_->specs.end()) {
    role_ = spec->second.role;
    heartbeat_ = spec->second.heartbeat;
  }
}

IslandView IslandLifecycle::view(Nanos now) const {
  const auto recent_restarts =
      std::ranges::count_if(recoveries_, [&](Nanos at) { return now - at < kHealthy; });
  const bool steady = is(IslandState::kDone) || (works() && recent_restarts < 2);
  const std::string& failure =
      is(IslandState::kRecovering) ? process_.end_reason() : process_.failure();
  return {state_, process_.attempt(), process_.restarts(), process_.exit(), steady ? "" : failure};
}

bool IslandLifecycle::waits_for_machine() const {
  return process_.is_alive() && (is(IslandState::kWaiting) || is(IslandState::kRequesting));
}

bool IslandLifecycle::lacks_machine() const {
  return is(IslandState::kWaiting) || is(IslandState::kRequesting) || is(IslandState::kBooting);
}

bool IslandLifecycle::is_settled() const {
  return !process_.may_be_alive() && (is(IslandState::kDone) || is(IslandState::kAbandoned) ||
                                      is(IslandState::kFailed) || is(IslandState::kSetupFailed));
}

// --- the controller's decisions

void IslandLifecycle::restore(const event::Restored::Process& stored) {
  process_.restore(stored);
  if (process_.is(ProcessStage::kStarting)) {
    state_ = IslandState::kSetup;
    membership_ = Membership::kAdopted;
  }
}

void IslandLifecycle::start() {
  process_.start();
  state_ = IslandState::kSetup;
  membership_ = has_ever_joined() ? Membership::kJoinedBefore : Membership::kNeverJoined;
  report_.at_limit = false;
  report_.phase.clear();
  report_.local_step = -1;
  heartbeat_stamp_ = 0;
}

void IslandLifecycle::park() {
  state_ = IslandState::kRecovering;
  if (demand_ == Demand::kWanted) {
    demand_ = Demand::kParked;
  }
}

void IslandLifecycle::unpark(Nanos now) {
  if (is_parked() && !process_.is_alive() && !is_settled()) {
    demand_ = Demand::kWanted;
    process_.schedule(now + kSecond);  // The run may be about to end.
  }
}

void IslandLifecycle::drop() {
  if (!has_stalled()) {
    demand_ = Demand::kDropped;
  }
}

void IslandLifecycle::settle(IslandState state) {
  state_ = state;
  process_.cancel_schedule();
}

// --- what the controller hears

void IslandLifecycle::renting(const event::Renting& renting, Nanos now) {
  host_ = renting.batch_job ? Host::kBatchJob : Host::kRented;
  builds_from_source_ = renting.builds_from_source;
  if (!process_.is(ProcessStage::kEnding)) {
    state_ = renting.state;
  }
  process_.came_up(renting.attempt, now);
}

void IslandLifecycle::noticed(int attempt) {
  if (attempt == process_.attempt() && process_.is(ProcessStage::kUp)) {
    state_ = IslandState::kNoticed;
  }
}

bool IslandLifecycle::take_report(const SeatReport& report, bool syncer_trains, Nanos now) {
  const bool of_dead = !report.incarnation.empty() && report.incarnation == dead_incarnation_;
  if (!process_.is_alive() || lacks_machine() || of_dead || has_own_heartbeat()) {
    return false;
  }
  // A silent seat may be that of an earlier process, or one that the syncer knows only from its
  // checkpoint. The island is then still loading.
  const bool is_own = has_joined() || report.live ||
                      (membership_ == Membership::kAdopted &&
                       report.incarnation.find_first_not_of('0') != std::string::npos);
  if (!report.joined || !is_own) {
    if (report.joining && is(IslandState::kSetup)) {
      state_ = IslandState::kJoining;
    }
    return false;
  }
  const bool stepped = has_joined() && report.local_step != report_.local_step;
  if (stepped || !has_joined() || report.at_limit || !computes(report.phase) || !syncer_trains ||
      report.phase != phase()) {
    last_progress_ = now;
  }
  report_ = report;
  if (!has_ever_joined() && host_ == Host::kLocal) {
    load_time_ = now - process_.up_since();
  }
  membership_ = Membership::kJoined;
  setup_failures_ = 0;
  if (process_.is(ProcessStage::kUp) && !(is(IslandState::kNoticed) && report.live)) {
    state_ = report.live ? IslandState::kRunning : IslandState::kSuspect;
  }
  if (report.live) {
    note_healthy(now);
  }
  return stepped;
}

bool IslandLifecycle::take_heartbeat(const event::HeartbeatSeen& heartbeat, Nanos now) {
  if (heartbeat.attempt != process_.attempt() || !process_.is(ProcessStage::kUp) ||
      lacks_machine() || heartbeat.stamp == 0 || heartbeat.stamp == heartbeat_stamp_) {
    return false;
  }
  heartbeat_stamp_ = heartbeat.stamp;
  if (!has_own_heartbeat()) {
    return true;  // A micro-batch has ended.
  }
  last_progress_ = now;
  membership_ = Membership::kJoined;
  if (!is(IslandState::kNoticed)) {
    state_ = IslandState::kRunning;
  }
  note_healthy(now);
  return false;
}

bool IslandLifecycle::take_bytes_pushed(std::int64_t bytes) {
  return bytes > std::exchange(bytes_pushed_, bytes);
}

bool IslandLifecycle::take_round(std::int64_t round) {
  if (round <= best_round_) {
    return false;
  }
  best_round_ = round;
  forgive_setbacks();
  return true;
}

void IslandLifecycle::note_healthy(Nanos now) {
  if (recovering_since_) {
    recovery_spent_ += now - *recovering_since_;
    recovering_since_.reset();
    healthy_since_ = now;
  }
  if (now - healthy_since_ >= kHealthy) {
    recovery_spent_ = 0;
  }
}

void IslandLifecycle::progress_rose(std::int64_t furthest_step, Nanos report_gap, Nanos now) {
  const bool takes_part =
      trains() ? report_.local_step > 0 : last_progress_ - healthy_since_ >= kRolloutProven;
  if (!works() || !takes_part) {
    return;
  }
  if (trains() && crash_step_) {
    if (furthest_step > *crash_step_) {
      beyond_crash_since_ = beyond_crash_since_.value_or(now);
    }
    if (now - beyond_crash_since_.value_or(now) < report_gap) {
      return;
    }
  }
  crash_step_.reset();
  forgive_setbacks();
}

// --- timeouts

std::optional<std::string> IslandLifecycle::hang(Nanos now, Nanos weights_time,
                                                 bool syncer_trains) const {
  if (!has_joined()) {
    const Nanos idle = now - std::max(process_.up_since(), last_progress_);
    if (idle > config_->setup_timeout + weights_time) {
      return "it did not join in time (--setup-timeout)";
    }
    return std::nullopt;
  }
  const bool watched = has_own_heartbeat() || (syncer_trains && computes(phase()));
  const bool moves_weights = config_->lockstep || (trains() && phase() != "train");
  const Nanos patience = config_->stall_timeout + (moves_weights ? weights_time : 0);
  if (watched && now - last_progress_ >= patience) {
    return strf("no {} for {} s (--stall-timeout)",
                has_own_heartbeat() ? "heartbeat" : "training step",
                config_->stall_timeout / kSecond);
  }
  return std::nullopt;
}

std::optional<IslandLifecycle::GiveUp> IslandLifecycle::spend_recovery_time(Nanos now,
                                                                            Nanos weights_time) {
  if (!recovering_since_) {
    return std::nullopt;
  }
  Nanos budget = config_->recover_timeout;
  if (host_ == Host::kLocal) {
    budget += load_time_ + weights_time;  // It loads the model again, and then its snapshot.
  } else {
    // Set-up has a limit of its own, which is longer than the budget: weights may take an hour.
    const Nanos passed = now - std::exchange(*recovering_since_, now);
    const bool is_free = host_ == Host::kBatchJob || config_->waits_for_stock.contains(seat_) ||
                         (process_.is_alive() && (builds_from_source_ || !lacks_machine()));
    recovery_spent_ += is_free ? 0 : passed;
  }
  if (recovery_spent_ + now - *recovering_since_ <= budget) {
    return std::nullopt;
  }
  return GiveUp{
      strf("did not recover within {} s (--recover-timeout)", config_->recover_timeout / kSecond)};
}

// --- the end of an attempt

bool IslandLifecycle::has_finished(const event::Exited& exited, bool syncer_has_ended) const {
  if (trains()) {
    return exited.exit == 0 || exited.artifact;
  }
  // A clean exit after SIGTERM does not mean that the work of a stalled island is done.
  const bool interrupted =
      is(IslandState::kRecovering) || is(IslandState::kNoticed) || is_settled();
  return !interrupted && (exited.exit == 0 || syncer_has_ended);
}

std::optional<IslandLifecycle::GiveUp> IslandLifecycle::exited(const event::Exited& exited,
                                                               bool syncer_has_ended) {
  dead_incarnation_ = report_.incarnation;
  if (has_finished(exited, syncer_has_ended)) {
    settle(IslandState::kDone);
  }
  if (!is_settled() && exited.exit && would_fail_again(*exited.exit)) {
    return GiveUp{strf("exit {}; a restart would fail in the same way", *exited.exit),
                  IslandState::kFailed};
  }
  return std::nullopt;
}

std::optional<std::string> IslandLifecycle::note_crash(const event::Exited& exited,
                                                       std::int64_t step, Nanos now) {
  crash_step_ = step;
  beyond_crash_since_.reset();
  if (!config_->has_fast_paths.contains(seat_) || fast_paths_off_.contains(kAllFastPaths) ||
      !may_blame_fast_path(exited)) {
    return std::nullopt;
  }
  const std::string suspect = exited.suspect.value_or(kAllFastPaths);
  const std::optional<Crash> earlier = std::exchange(suspicious_crash_, Crash{suspect, step, now});
  // A rare crash costs less than training without the fast paths.
  if (!earlier || (step > earlier->step && now - earlier->at >= kRecoveryWindow)) {
    return std::nullopt;
  }
  const bool is_certain = suspect == earlier->suspect && !fast_paths_off_.contains(suspect);
  suspicious_crash_.reset();
  setup_failures_ = 0;
  recovery_spent_ = 0;
  recovering_since_.reset();
  forgive_setbacks();
  return *fast_paths_off_.insert(is_certain ? suspect : kAllFastPaths).first;
}

std::optional<IslandLifecycle::GiveUp> IslandLifecycle::count_setup_failure(
    const event::Exited& exited, Nanos now) {
  if (!exited.boot_failure.empty() || (failed_by_itself(exited) && !has_ever_joined())) {
    setup_failures_ += 1;
  } else if (!trains() && has_ever_joined()) {
    // A rollout island sends heartbeats while its engine starts, and says so if that fails.
    const bool no_engine =
        exited.exit == error_exit_code(ErrorCode::kSetup) && now - process_.up_since() < kHealthy;
    setup_failures_ = no_engine ? setup_failures_ + 1 : 0;
  }
  if (setup_failures_ >= kSetupFailuresMax) {
    return GiveUp{
        exited.boot_failure.empty()
            ? strf("{} before it {}, {} times in a row", exit_description(exited),
                   trains() ? "joined" : "could work", setup_failures_)
            : strf("{} set-ups failed in a row; {}", setup_failures_, exited.boot_failure),
        IslandState::kSetupFailed};
  }
  return std::nullopt;
}

std::optional<IslandLifecycle::GiveUp> IslandLifecycle::check_can_rejoin(
    const event::Exited& exited, bool has_merged) {
  if (config_->lockstep && !config_->scores_at_end && has_merged) {
    demand_ = Demand::kStalled;
    return GiveUp{exit_description(exited) + "; a --lockstep run cannot be rejoined"};
  }
  return std::nullopt;
}

IslandLifecycle::Setback IslandLifecycle::setback_of(const event::Exited& exited,
                                                     bool syncer_answers) const {
  if (is(IslandState::kRecovering) && !is_parked()) {
    return Setback::kHang;
  }
  const bool crashed = failed_by_itself(exited) || exited.signal != 0 ||
                       (exited.exit == error_exit_code(ErrorCode::kUnreachable) && syncer_answers);
  return crashed ? Setback::kCrash : Setback::kLostMachine;
}

bool IslandLifecycle::is_routine(Setback setback) const {
  return host_ == Host::kBatchJob && setback == Setback::kLostMachine;
}

std::optional<IslandLifecycle::GiveUp> IslandLifecycle::count_setback(Setback setback,
                                                                      const std::string& why,
                                                                      Nanos now) {
  if (setbacks_.empty()) {
    first_setback_ = now;
  }
  setbacks_.push_back(setback);
  const auto lost = std::ranges::count(setbacks_, Setback::kLostMachine);
  const bool too_many = std::ranges::count(setbacks_, Setback::kHang) >= kHangsMax ||
                        std::ssize(setbacks_) - lost >= kFailuresMax || lost >= kLostMachinesMax;
  if (!too_many || now - first_setback_ < config_->stall_timeout) {
    return std::nullopt;
  }
  demand_ = Demand::kStalled;
  return GiveUp{strf("{}; its restarts brought no progress for {} s (--stall-timeout)", why,
                     (now - first_setback_) / kSecond)};
}

std::optional<IslandLifecycle::GiveUp> IslandLifecycle::recover(Setback setback,
                                                                const std::string& why, Nanos now) {
  state_ = IslandState::kWaiting;
  if (is_parked()) {
    return std::nullopt;
  }
  if (!config_->relaunch || config_->recover_timeout == 0) {
    return GiveUp{why + "; restarts are disabled by --no-island-relaunch or --recover-timeout 0"};
  }
  while (!recoveries_.empty() && now - recoveries_.front() >= kRecoveryWindow) {
    recoveries_.pop_front();
  }
  if (is_routine(setback)) {
    recovery_spent_ = 0;
    process_.set_failure("");
  } else if (std::ssize(recoveries_) >= config_->max_recoveries) {
    return GiveUp{strf("{}; reached the limit of {} restarts per hour (--max-recoveries)", why,
                       config_->max_recoveries)};
  } else {
    recoveries_.push_back(now);
  }
  recovering_since_ = recovering_since_.value_or(now);
  process_.schedule_restart(now, kSecond, has_joined());
  return std::nullopt;
}

}  // namespace yeto::fleet
