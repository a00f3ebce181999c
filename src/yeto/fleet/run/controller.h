// SPDX-License-Identifier: Apache-2.0
// Controller: FleetCore with real files, a spawner and a clock. One thread; one controller for
// each run, kept so by a lock on the run's folder. A controller that dies leaves syncer and islands
// running; the next one reads the journal and takes them over by pid and start time.
#pragma once

#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "yeto/base/files.h"
#include "yeto/base/result.h"
#include "yeto/fleet/run/core.h"
#include "yeto/fleet/run/crash_reports.h"
#include "yeto/fleet/run/journal.h"
#include "yeto/fleet/run/machines.h"
#include "yeto/fleet/run/missing_rounds.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/run/run_record.h"
#include "yeto/fleet/run/spawner.h"

namespace yeto::fleet {

inline constexpr int kExitFenced = 9;  // another controller has the run

// What the surrounding process gives.
struct ControllerHooks {
  Handle self;                           // this process
  std::function<bool()> down_requested;  // a TERM has come
  std::function<void(Nanos)> wait;       // waits so long, or until a signal
  std::function<std::int64_t()> checkpoint_step = [] { return 0; };  // its global step, or 0
  // Called at every poll, with the run's final state once that is known. The state is stored only
  // after this has returned true. It must not block.
  std::function<bool(std::optional<RunState>)> report = [](auto) { return true; };
  // Called once a run has ended and its islands are gone. It may block, and it comes before the
  // final state is stored, because a head node is terminated right after that.
  std::function<void(bool has_succeeded)> clean_up = [](bool) {};
};

class Controller {
 public:
  Controller(RunPaths paths, RunRecord record, Spawner& spawner, Machines& machines,
             ControllerHooks hooks);
  // Runs until the run is over; the run's exit code, or the error that kept the controller from
  // starting.
  Result<int> run();
  CoreView view() const { return core_.view(); }
  // Whether the exchange, and the flags that depend on it, are still open.
  bool awaits_links() const { return record_.link_check.has_value(); }

 private:
  static constexpr Nanos kHelperTimeout = 120 * kSecond;

  struct Live {
    int attempt = 0;
    Handle handle;
    bool foreign = false;  // It was started on another machine, or from another folder.
  };

  Status take_run();
  Status begin_or_restore();
  Status resume_once();
  void adopt(const std::map<int, Recorded>& newest);
  void step();
  void feed(Event event);
  void apply(const Action& action);
  void apply_start(const action::Start& start);
  Status start_process(const action::Start& start);
  Result<Handle> spawn(Intent intent, JournalEntry entry);
  Intent intent_of(const action::Start& start) const;
  void apply_terminate(const action::Terminate& order);
  void apply_finish(StopMode mode);
  void apply_deliver(const std::vector<int>& seats);
  bool awaits_joined_islands();
  bool start_export();
  Status prepare_from_bucket();
  Status check_room_for_export() const;
  Nanos delivery_deadline() const;
  Status stage(const std::vector<std::filesystem::path>& results);
  bool train_missing_rounds(const MissingRounds& missing, std::int64_t step);
  bool retrain_from(std::int64_t step);
  void finish_delivery();
  void end_delivery(const std::string& place);
  void watch_processes();
  void process_gone(int who, const SpawnReport& report);
  void watch_helpers();
  void watch_status();
  void watch_links();
  void watch_skipped_rows();
  Result<StepCheck> stage_best(const StepCheck& last, const RunFacts& facts);
  Result<int> judge_staged(const RunFacts& facts, bool is_best);
  void watch_cuts();
  std::int64_t newest_cut() const;
  bool has_cut() const { return newest_cut() > 0; }
  std::int64_t saved_step() const { return std::max(newest_cut(), hooks_.checkpoint_step()); }
  void watch_stop();
  void obey(const JournalEntry& stop);
  void watch_disk();
  void save_state();
  void log_result(const CoreView& view) const;
  int close_run();
  std::vector<std::string> survivors();
  void note(JournalEntry entry);
  std::optional<SpawnReport> helper_ended(std::optional<Handle>& helper, bool overdue);
  std::optional<Handle> spawn_helper(const std::string& name, std::vector<std::string> argv);
  bool has_artifact(int seat) const;
  bool any_island_has_result() const;
  SyncerStatus syncer_status() const;

  const RunPaths paths_;
  RunRecord record_;  // Only watch_links and train_missing_rounds change it.
  Spawner& spawner_;
  Machines& machines_;
  const ControllerHooks hooks_;
  FleetCore core_;
  FileLock lock_;
  std::optional<Journal> journal_;
  std::map<int, Live> live_;
  std::deque<Event> queue_;
  std::multimap<Nanos, action::Start> pending_starts_;  // by the time of the next try
  std::optional<Handle> finish_;                        // the process that sends FINISH
  Nanos finish_deadline_ = 0;
  std::optional<Handle> plot_;
  Nanos plot_deadline_ = 0;
  std::optional<Handle> export_;
  std::optional<Handle> send_;
  bool is_fetching_weights_ = false;           // Then `send_` does that instead.
  Nanos delivery_deadline_ = 0;                // of either
  std::optional<std::map<int, int>> awaited_;  // The restarts of those islands, by seat.
  std::map<int, SavedCut> cuts_;
  bool replaces_head_ = false;    // Its journal may be older than its checkpoint.
  bool closed_ = false;           // nothing of the run is left
  std::filesystem::path staged_;  // delivery under way
  StepCheck staged_steps_;
  double resumed_at_ = 0;  // Wall seconds.
  double status_seen_ = 0;
  std::string stop_seen_;
  int helpers_ = 0;
  std::uint64_t seq_ = 0;
  std::string saved_;  // what state.json was made from
  bool saving_fails_ = false;
  std::string disk_shortage_;
  Nanos next_disk_check_ = 0;
  Nanos links_awaited_since_ = 0;             // Since then an island has been ready to set up.
  std::map<int, std::int64_t> metrics_read_;  // Bytes, by island.
  CrashReader crashes_;
  std::set<std::string> skipped_rows_;  // Those that the journal names.
};

}  // namespace yeto::fleet
