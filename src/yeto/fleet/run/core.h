// SPDX-License-Identifier: Apache-2.0
// FleetCore: what the controller of a run decides. Sans-I/O: events in, actions out; the time is an
// argument, and there is no file, process, clock or thread in it. Not thread-safe.
//
// Each island, the stop and the delivery have a life cycle of their own. This class makes the
// decisions that concern several of them, and turns them into actions.
//
// Life of a run: kRunning → the syncer ends → kSaving (islands save) → kDelivering → kOver; a
// failure or a request to go down leads through kStopping, where everything that still lives is
// ended. If the final weights turn out to be lost, kDelivering leads back to kRunning, once.
#pragma once

#include <algorithm>

#include "yeto/fleet/run/core_types.h"
#include "yeto/fleet/run/delivery_lifecycle.h"
#include "yeto/fleet/run/island_lifecycle.h"
#include "yeto/fleet/run/stop_lifecycle.h"

namespace yeto::fleet {

class FleetCore {
 public:
  explicit FleetCore(CoreConfig config);

  std::vector<Action> on(const Event& event, Nanos now);
  CoreView view() const;
  bool over() const { return stage_ == Stage::kOver; }
  // During the delivery: whether to train on from weights of this step instead of delivering them.
  bool should_retrain(std::int64_t step) const;

 private:
  using Island = IslandLifecycle;
  enum class Stage { kRunning, kSaving, kStopping, kDelivering, kOver };

  void handle(const event::ProcessUp& e, Nanos now);
  void handle(const event::Renting& e, Nanos now);
  void handle(const event::Noticed& e, Nanos) { island_at(e.who).noticed(e.attempt); }
  void handle(const event::NoMachine& e, Nanos now);
  void handle(const event::SpawnFailed& e, Nanos now);
  void handle(const event::Exited& e, Nanos now);
  void handle(const event::Report& e, Nanos now);
  void handle(const event::HeartbeatSeen& e, Nanos now);
  void handle(const event::CutSaved& e, Nanos now);
  void handle(const event::RoundTrained& e, Nanos now);
  void handle(const event::Uploading& e, Nanos now);
  void handle(const event::StepTrained& e, Nanos now);
  void handle(const event::ResultStaged& e, Nanos now);
  void handle(const event::Retrain& e, Nanos now);
  void handle(const event::Stop& e, Nanos now);
  void handle(const event::FinishSent& e, Nanos now) { stop_.request_answered(e.accepted, now); }
  void handle(const event::Delivered& e, Nanos now);
  void handle(const event::Drop& e, Nanos now);
  void handle(const event::Down&, Nanos now);
  void handle(const event::Tick&, Nanos) {}
  void handle(const event::Restored& e, Nanos now);

  // core.cc
  Island& island_at(int seat) { return islands_[static_cast<std::size_t>(seat)]; }
  ProcessLifecycle& process(int who);
  bool is_going_on() const { return stage_ == Stage::kRunning && !stop_.has_begun(); }
  void decide(int who, std::string what, std::string reason);
  void start(int who);
  void terminate(int who, Nanos now, const std::string& why, bool keeps_machine = false);
  void escalate(int who, Nanos now);
  void give_up(Island& island, const Island::GiveUp& verdict);
  void syncer_exited(const event::Exited& e, Nanos now);
  void island_exited(Island& island, const event::Exited& e, Nanos now);
  void learner_exited(Island& island, const event::Exited& e, Nanos now);
  Recovery::Decision diagnose(Island& island, const event::Exited& e, Nanos now);
  void announce_restart(int who, const Recovery::Decision& decision);
  void note_progress(Island& island, Nanos now);
  std::int64_t furthest_step() const { return std::max(global_step_, steps_.trained.value_or(0)); }
  Nanos report_gap() const;
  bool syncer_crashes_often() const;
  void advance(Nanos now);
  void advance_running(Nanos now);
  void advance_island(Island& island, Nanos now);

  // core_end.cc
  bool awaits_trainer() const;
  void start_no_more(Nanos now, const std::string& why);
  Nanos extra_time_to_end() const { return stop_.is_immediate() ? 0 : weights_time_; }
  void skip_final_sync(std::string why);
  void advance_finish(Nanos now);
  void check_settled(Nanos now);
  void check_enough(Nanos now);
  void check_rollouts(Nanos now);
  int failure_exit(bool of_trainers = true) const;
  bool anything_up() const;
  void syncer_ended(Nanos now);
  void release_rollouts(Nanos now);
  void stop_all(Nanos now, const std::string& why);
  void deliver(Nanos now);
  void end_run();
  void conclude();
  bool has_finished_training() const {
    return syncer_exit_ == 0 && !stop_.has_begun() && !failure_;
  }
  void report_result_in_exit();

  // core_stall.cc
  void note_joined_work(const event::Report& report, Nanos now);
  void note_state_upload(const SeatReport& report, Nanos now);
  void progress_rose(Nanos now);
  void restart_hung(Island& island, Nanos now, const std::string& why);
  bool is_awaited(const Island& island) const;
  bool awaits_queue() const;
  void check_progress(Nanos now);
  void restart_stuck(Nanos now, bool syncer_is_silent, const std::string& why);
  void restart_silent_syncer(Nanos now);
  void note_joined(const Island& island, Nanos now);
  void limit_setup_wait(bool starting, Nanos now);
  void park(Nanos now, const std::string& why);
  bool has_stalled() const;

  std::shared_ptr<const CoreConfig> config_;
  Stage stage_ = Stage::kRunning;
  ProcessLifecycle syncer_;
  std::vector<Island> islands_;
  StopLifecycle stop_;
  DeliveryLifecycle delivery_;
  std::vector<Action> actions_;
  Nanos last_event_ = 0;
  bool restored_ = false;  // An earlier controller had the run.

  // What the syncer and the trainers have reported.
  std::string syncer_phase_;
  std::int64_t global_step_ = 0;
  std::int64_t cut_rounds_ = 0;     // Of the newest saved cut.
  std::optional<int> syncer_exit_;  // 0 or 4: the syncer reported the end.
  Nanos last_report_ = 0;
  Nanos weights_time_ = 0;  // The time to send or save the trained weights.
  bool training_seen_ = false;
  bool is_deserted_ = true;        // The syncer's last report had no connected island.
  std::int64_t joined_work_ = 0;   // It changes while islands that have joined train or push.
  bool final_for_nobody_ = false;  // The final weights are durable, and no island is connected.

  // Stall detection.
  Nanos last_work_ = 0;
  Nanos last_rise_ = 0;
  Nanos syncer_seen_ = 0;
  std::string stall_;
  bool stall_spared_islands_ = false;  // Only the syncer was restarted for it.
  Nanos longest_setup_ = 0;            // The longest successful set-up so far.
  Nanos setup_wait_since_ = 0;  // Since then, rented islands have waited for another's set-up.
  bool setup_overdue_ = false;  // They were parked for it.

  // The end of the run.
  StepCheck steps_;
  std::int64_t current_step_ = 0;
  // The run must train this long beyond the furthest known step to be sure that it is the furthest.
  std::optional<Nanos> unseen_training_;
  std::optional<Nanos> beyond_known_since_;
  bool lost_unmerged_steps_ = false;
  bool has_retrained_ = false;
  int verdict_exit_ = 0;
  Nanos save_deadline_ = 0;
  std::optional<Nanos> settled_since_;
  std::optional<int> failure_;  // The exit code of a failure found on the way.
  std::string error_;
  RunState final_state_ = RunState::kFailed;  // kDown from the moment of `yeto down`.
  std::optional<int> final_exit_;
};

}  // namespace yeto::fleet
