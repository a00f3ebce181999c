// SPDX-License-Identifier: Apache-2.0
// The settings, events, actions and view of FleetCore.
// Seats 0 … N-1 are the islands, and kSyncerSeat is the syncer. Attempts of each count from 0.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <variant>
#include <vector>

#include "yeto/base/clock.h"
#include "yeto/fleet/run/recovery.h"
#include "yeto/fleet/run/states.h"
#include "yeto/fleet/run/step_check.h"
#include "yeto/fleet/spec/island_spec.h"

namespace yeto::fleet {

inline constexpr int kSyncerSeat = -1;
inline constexpr int kWholeRun = -2;  // in decisions only

enum class StopMode { kFinish, kNow, kNoRelaunch };

inline constexpr int kExitLimit = 8;  // stopped by --max-cost, --max-hours or --budget

// The journal's reason for a stop that no limit has caused.
inline constexpr const char* kRequestedStop = "requested by stop-run";

struct CoreConfig {
  int islands = 1;
  int islands_min = 1;   // with fewer trainers left the run fails
  int start_quorum = 1;  // the same before training has begun
  bool exports = false;  // the result can be made of the syncer's checkpoint, without any island
  bool exports_on_stop = false;  // the same, and a stop need not wait for loading islands
  bool fixed_roster = false;     // the final sync needs every trainer
  bool merges_only_at_end =
      false;  // until the final sync, only the one trainer has what it trained
  bool relaunch = true;
  int max_recoveries = 10;  // of one island in an hour
  Nanos recover_timeout =
      1200 * kSecond;                    // an island may spend on being restarted; 0: never restart
  Nanos stall_timeout = 900 * kSecond;   // without progress
  Nanos final_timeout = 300 * kSecond;   // of the syncer, for the last acknowledgement
  Nanos setup_timeout = 7200 * kSecond;  // from process start to joining
  Nanos save_timeout = 900 * kSecond;    // from the syncer's end to the island's
  Nanos stop_now_timeout = 30 * kSecond;  // for `stop-run --mode now`
  Nanos kill_grace = 10 * kSecond;        // from TERM to KILL
  int delivery_tries = 3;
  std::map<int, IslandSpec> specs = {};  // by seat; islands without an entry are trainers
  // Trainers score the merged weights after the syncer's end, so rollout islands outlive it.
  bool scores_at_end = false;
  // By trainer, its rollout islands, if no others can stand in for them.
  std::vector<std::vector<int>> rollout_groups = {};
  bool lockstep = false;
  bool trains_alone = false;  // --exchange none
  // Islands whose wait for a machine does not count against recover_timeout.
  std::set<int> waits_for_stock = {};
  Nanos snapshot_grace = 0;  // What a trainer may need after TERM for its last snapshot.
  // Training the same data again may take fewer steps, as with merges, which depend on timing.
  bool step_count_varies = false;
  bool has_unmerged_steps = false;    // Islands train between two steps of the run.
  std::set<int> has_fast_paths = {};  // Islands that can be restarted without them.
};

// What the syncer says about a seat, as far as decisions need it.
struct SeatReport {
  int seat = 0;
  bool joined = false;  // has a session or had one
  bool live = false;
  std::string phase = {};        // load, train, eval, snapshot, paused, wait
  std::string incarnation = {};  // text of the number; empty if unknown
  std::int64_t local_step = 0;
  bool at_limit = false;  // has trained its share and waits for the end of the run
  bool joining = false;   // is let in and waits for the weights
  bool left = false;      // has said LEAVE; it may come back, also within one attempt
  std::int64_t bytes_pushed = 0;
};

namespace event {
struct ProcessUp {
  int who = 0;
  int attempt = 0;
};
// Of an island on other machines, in the place of ProcessUp: how far it is. Each offer that is
// tried is another attempt.
struct Renting {
  int who = 0;
  int attempt = 0;
  IslandState state = IslandState::kWaiting;
  bool batch_job = false;           // It may wait in a queue for days, and ends at a time limit.
  bool builds_from_source = false;  // Rentals limits that time; --recover-timeout does not.
  std::optional<IslandFailure> failure = {};  // Of the machine before, if that was no preemption.
};
// Its machine is about to be taken away, by its cloud or for its age.
struct Noticed {
  int who = 0;
  int attempt = 0;
};
// In the place of its Exited: it will get no machine any more.
struct NoMachine {
  int who = 0;
  int exit = 0;  // of a run that fails for it
  std::string why = {};
};
struct SpawnFailed {
  int who = 0;
  int attempt = 0;
  std::string text = {};
};
struct Exited {
  int who = 0;
  int attempt = 0;
  std::optional<int> exit = {};  // unknown if it was not our child
  int signal = 0;
  bool artifact = false;          // the island's adapter is complete on disk
  std::string boot_failure = {};  // if its machine's boot script failed: that, with its last lines
  CrashReport crash = {};
  // Only the learner has ended. Its nodes wait for a RestartLearner or a Terminate, and after the
  // latter another Exited follows.
  bool machine_waits = false;
};
struct Report {
  std::string phase = {};
  std::int64_t global_step = 0;
  std::vector<SeatReport> seats = {};
  bool durable = true;  // the checkpoint is at that global step
  std::uint64_t weight_bytes = 0;
};
// The heartbeat_stamp() of an island. A changed one is a heartbeat with HeartbeatSource::kFile, and
// otherwise says that a micro-batch has ended.
struct HeartbeatSeen {
  int who = 0;
  int attempt = 0;
  std::int64_t stamp = 0;
};
// A complete cut of an RL trainer is on this machine or in a store, so that a result can be made
// without the trainer.
struct CutSaved {
  int who = 0;
  std::int64_t rounds = 0;
};
// The newest round in the metrics of an RL trainer. It falls when the trainer resumes from a cut.
struct RoundTrained {
  int who = 0;
  std::int64_t rounds = 0;
};
// How far the run is, in the steps of StepCheck.
struct StepTrained {
  std::int64_t current = 0;  // It falls when the run resumes from an older checkpoint.
  std::int64_t logged = 0;   // By an island, which may be ahead of what the syncer has heard.
};
// The weights that are about to be delivered.
struct ResultStaged {
  StepCheck steps = {};
  bool is_untrained = false;  // An RL run has taken no optimizer step, or has missed rounds.
  int verdict_exit = 0;       // Not 0 if the verdict on them fails the run.
};
// Takes the place of Delivered if FleetCore::should_retrain() says so.
struct Retrain {
  std::int64_t from_step = 0;
};
// More of an island's trained state has left its machine.
struct Uploading {
  int who = 0;
};
struct Stop {
  StopMode mode = StopMode::kFinish;
  std::string limit = {};  // the one that is reached; empty: somebody has asked
};
struct FinishSent {
  bool accepted = false;
};
struct Delivered {
  bool ok = false;
  std::string text = {};   // the place, or what went wrong
  bool transient = false;  // The destination was unreachable.
};
// One island is to end and not to be replaced.
struct Drop {
  int who = 0;
};
struct Down {};
struct Tick {};
// The first event of a controller: the newest attempt of each process, or nothing for a new run.
// A ProcessUp or Exited follows for each. Those of before the run was resumed only say where
// numbers go on: such a process is started, as is each that is not listed.
struct Restored {
  struct Process {
    int who = 0;
    int attempt = -1;
    int restarts = 0;
    bool before = false;  // the run was resumed since then
  };
  std::vector<Process> processes = {};
  std::int64_t global_step = 0;  // of the checkpoint
  std::int64_t trained_step = 0;
  std::optional<Stop> stop = {};              // One that an earlier controller had begun.
  std::optional<Nanos> unseen_training = {};  // See unseen_training() in rent/succession.h.
};
}  // namespace event
using Event =
    std::variant<event::ProcessUp, event::SpawnFailed, event::Exited, event::Report, event::Stop,
                 event::FinishSent, event::Delivered, event::Down, event::Tick, event::Restored,
                 event::Renting, event::NoMachine, event::Drop, event::Noticed,
                 event::HeartbeatSeen, event::CutSaved, event::RoundTrained, event::Uploading,
                 event::StepTrained, event::ResultStaged, event::Retrain>;

namespace action {
struct Start {
  int who = 0;
  int attempt = 0;
};
struct Terminate {
  int who = 0;
  bool force = false;
  bool keeps_machine = false;  // Only the learner is to end.
};
struct RestartLearner {
  int who = 0;
};
struct SendFinish {
  StopMode mode = StopMode::kFinish;
};
struct Deliver {
  std::vector<int> seats = {};  // finished ones, lowest first; none: from the checkpoint
};
// A decision with its reason; nothing follows from it but a journal line.
struct Decide {
  int who = 0;
  std::string what = {};
  std::string reason = {};
};
}  // namespace action
using Action = std::variant<action::Start, action::Terminate, action::SendFinish, action::Deliver,
                            action::Decide, action::RestartLearner>;

struct IslandView {
  IslandState state = IslandState::kPlanned;
  int attempt = -1;
  int restarts = 0;
  std::optional<int> exit = {};
  std::string failure = {};  // why it last ended; empty once it runs steadily again
};
struct CoreView {
  RunState state = RunState::kPending;
  std::optional<RunPhase> phase = {};  // none once the run is over
  std::optional<int> exit = {};
  std::string error = {};
  std::vector<IslandView> islands = {};
  int syncer_restarts = 0;
  std::string syncer_failure = {};  // as of an island
  std::string artifact = {};
  std::string stall = {};  // Set from the restart for a stall until progress rises again.
  StepCheck steps = {};
};

}  // namespace yeto::fleet
