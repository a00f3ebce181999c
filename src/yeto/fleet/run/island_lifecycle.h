// SPDX-License-Identifier: Apache-2.0
// One island through its attempts: its IslandState, whether it hangs, and whether it may be
// restarted. It knows nothing about other islands; FleetCore makes the decisions that need them.
//
// kPlanned → (kWaiting → kRequesting → kBooting, if rented) → kSetup → kJoining → kRunning → kDone.
// A failed attempt leads back to kWaiting, or to kAbandoned, kSetupFailed or kFailed.
#pragma once

#include <deque>
#include <memory>

#include "yeto/fleet/run/process_lifecycle.h"

namespace yeto::fleet {

// Exit codes that a restart would repeat: bad flags, refused data or model, non-finite numbers, and
// a damaged artifact.
constexpr bool would_fail_again(int exit) {
  return exit == 64 || exit == 65 || exit == 80 || exit == 82;
}

class IslandLifecycle {
 public:
  enum class Host { kLocal, kRented, kBatchJob };
  enum class Setback { kLostMachine, kCrash, kHang };  // How an attempt has ended.
  // Why the island is not started again, and the state in which it stays.
  struct GiveUp {
    std::string reason;
    IslandState state = IslandState::kAbandoned;
  };

  IslandLifecycle(std::shared_ptr<const CoreConfig> config, int seat);

  int seat() const { return seat_; }
  IslandRole role() const { return role_; }
  Host host() const { return host_; }
  bool trains() const { return role_ == IslandRole::kTrainer; }
  bool has_own_heartbeat() const { return heartbeat_ == HeartbeatSource::kFile; }
  ProcessLifecycle& process() { return process_; }
  const ProcessLifecycle& process() const { return process_; }
  const std::string& phase() const { return report_.phase; }
  IslandView view(Nanos now) const;

  bool is(IslandState state) const { return state_ == state; }
  bool has_joined() const { return membership_ == Membership::kJoined; }
  bool has_ever_joined() const { return has_joined() || membership_ == Membership::kJoinedBefore; }
  bool has_left() const { return report_.left; }
  bool is_at_limit() const { return report_.at_limit; }
  bool works() const { return process_.is(ProcessStage::kUp) && has_joined(); }
  bool waits_for_others() const { return is_at_limit() || phase() == "wait"; }
  bool waits_for_machine() const;
  bool lacks_machine() const;  // Also while its machine boots.
  bool is_settled() const;     // It has ended, and is not started again.
  bool is_parked() const { return demand_ == Demand::kParked; }
  bool is_dropped() const { return demand_ == Demand::kDropped; }
  bool has_stalled() const { return demand_ == Demand::kStalled; }

  // --- The controller's decisions.
  void restore(const event::Restored::Process& stored);
  void start();
  void mark_hung() { state_ = IslandState::kRecovering; }
  void park();
  void unpark(Nanos now);
  void drop();
  void settle(IslandState state);

  // --- What the controller hears. A returned true means that the news shows new work.
  void renting(const event::Renting& renting, Nanos now);
  void noticed(int attempt);
  bool take_report(const SeatReport& report, bool syncer_trains, Nanos now);
  bool take_heartbeat(const event::HeartbeatSeen& heartbeat, Nanos now);
  bool take_bytes_pushed(std::int64_t bytes);
  bool take_round(std::int64_t round);

  // --- Timeouts. `weights_time` is how long the trained weights may take to be sent or saved.
  void reset_idle_time(Nanos now) { last_progress_ = now; }
  // Says why the running attempt counts as hung. Steps are seen only while `syncer_trains`.
  std::optional<std::string> hang(Nanos now, Nanos weights_time, bool syncer_trains) const;
  std::optional<GiveUp> spend_recovery_time(Nanos now, Nanos weights_time);

  // --- The end of an attempt, in the order in which FleetCore calls them.
  // Settles the island as kDone if its work is complete.
  std::optional<GiveUp> exited(const event::Exited& exited, bool syncer_has_ended);
  Setback setback_of(const event::Exited& exited, bool syncer_answers) const;
  // For a kCrash, at the furthest `step` that the run has reached. After a repeated one, it returns
  // the fast path that later attempts do without, and these start with whole budgets.
  std::optional<std::string> note_crash(const event::Exited& exited, std::int64_t step, Nanos now);
  std::optional<GiveUp> count_setup_failure(const event::Exited& exited, Nanos now);
  std::optional<GiveUp> check_can_rejoin(const event::Exited& exited, bool has_merged);
  // A batch job's time limit or preemption, which uses up no restart budget.
  bool is_routine(Setback setback) const;
  std::optional<GiveUp> count_setback(Setback setback, const std::string& why, Nanos now);
  // Schedules the next attempt, unless the island is parked.
  std::optional<GiveUp> recover(Setback setback, const std::string& why, Nanos now);

  void forgive_setbacks() { setbacks_.clear(); }
  // The run has made progress, which forgives the setbacks of an island that takes part in it.
  // After a crash, a trainer must first get beyond the furthest step. That is known only up to
  // `report_gap` late, so it must then last that long.
  void progress_rose(std::int64_t furthest_step, Nanos report_gap, Nanos now);

 private:
  enum class Membership {
    kNeverJoined,
    kAdopted,  // An earlier controller started this attempt, which may have joined then.
    kJoined,   // For an island with its own heartbeat, the first one counts as joining.
    kJoinedBefore,
  };
  enum class Demand {
    kWanted,
    kParked,   // Its machine is released while the run waits for another island.
    kDropped,  // yeto down --only
    kStalled,  // It was given up because restarts cannot bring progress.
  };
  struct Crash {
    std::string suspect;
    std::int64_t step = 0;
    Nanos at = 0;
  };

  bool has_finished(const event::Exited& exited, bool syncer_has_ended) const;
  void note_healthy(Nanos now);

  std::shared_ptr<const CoreConfig> config_;
  int seat_;
  IslandRole role_ = IslandRole::kTrainer;
  HeartbeatSource heartbeat_ = HeartbeatSource::kSyncer;
  Host host_ = Host::kLocal;
  bool builds_from_source_ = false;

  ProcessLifecycle process_;
  IslandState state_ = IslandState::kPlanned;
  Membership membership_ = Membership::kNeverJoined;
  Demand demand_ = Demand::kWanted;

  // Signs of work.
  SeatReport report_ = {.local_step = -1};  // The syncer's last about an attempt that had joined.
  std::string dead_incarnation_;
  std::int64_t heartbeat_stamp_ = 0;
  std::int64_t bytes_pushed_ = 0;
  std::int64_t best_round_ = 0;
  Nanos last_progress_ = 0;

  // The budgets for restarts.
  Nanos load_time_ = 0;  // From the first start of a local island until it joined.
  int setup_failures_ = 0;
  std::optional<Nanos> recovering_since_;
  Nanos recovery_spent_ = 0;
  Nanos healthy_since_ = 0;
  std::deque<Nanos> recoveries_;
  std::vector<Setback> setbacks_;  // Since it last took part in progress.
  Nanos first_setback_ = 0;
  std::optional<std::int64_t> crash_step_;  // The run's furthest at a crash that is not forgiven.
  std::optional<Nanos> beyond_crash_since_;

  std::optional<Crash> suspicious_crash_;  // The last one since a fast path was turned off.
  std::set<std::string> fast_paths_off_;
};

}  // namespace yeto::fleet
