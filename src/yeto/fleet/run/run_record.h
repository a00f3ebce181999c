// SPDX-License-Identifier: Apache-2.0
// The JSON files of a run folder that fleet writes: run.json (immutable) and resumed.json (by
// launch), state.json and controller.json (by the controller), STOP (by stop-run). Every write
// replaces the file atomically, every reader refuses a schema with a higher number than it knows.
#pragma once

#include <cstdint>
#include <filesystem>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/config/flags.h"
#include "yeto/fleet/run/core.h"
#include "yeto/fleet/run/run_paths.h"
#include "yeto/fleet/run/spawner.h"

namespace yeto::fleet {

// Program and first arguments of each kind of process.
struct Programs {
  std::vector<std::string> syncer = {};    // yeto syncer
  std::vector<std::string> learner = {};   // python -m yeto.learner
  std::vector<std::string> finish = {};    // yeto _finish
  std::vector<std::string> plot = {};      // python -m yeto.learner.plot
  std::vector<std::string> send = {};      // yeto _send
  std::vector<std::string> exporter = {};  // yeto export
};
// Those of this installation. kSetup without a Python.
Result<Programs> own_programs();
// Replaces the programs of another installation by those of this one. A command that Yeto does not
// write by itself stays. kSetup without a Python.
Status use_own_programs(Programs& programs);

// Machines that an island can be on: a slot without alternatives.
struct PricedSlot {
  Slot slot;
  double usd_h = 0;          // of all its nodes
  double traffic_usd_h = 0;  // What the plan expects its merges to cost.
  // A default --max-cost rises by this once the island has been on these machines.
  double extra_limit_usd = 0;
};

// Of a run that exchanges gradients only if its links are fast enough; see link_check.h.
struct LinkCheck {
  double push_bytes = 0;
  double broadcast_bytes = 0;
  double round_trip_max_s = 0;
  // What changes in the record if the run takes weights.
  FlagValues flags;
  std::vector<std::string> removed_flags;
  std::string check_json;
  double float_values = 0;       // Of a gradient, if the links may choose a float codec for it.
  bool keeps_gradients = false;  // They choose only that.
};

struct RunRecord {
  std::string name = {};
  std::string run_id = {};
  std::string version = {};  // of this program
  double created_at = 0;     // wall seconds
  FlagValues flags;          // effective, with origin
  std::vector<Slot> islands = {};
  // By seat, in the order to try them. Seats without any are processes of the controller's machine.
  std::map<int, std::vector<PricedSlot>> offers = {};
  Programs programs;
  std::string output = {};  // an absolute path, a place that artifact::is_remote, or empty
  std::string check_json =
      {};           // what the learner said about model and data; one JSON object or empty
  int resumed = 0;  // how often the run was resumed after its end
  std::uint64_t ended_term = 0;  // the syncer's, in which it had ended; 0: that end still holds
  // By seat. Islands without an entry are trainers. Trainers have the lowest seats.
  std::map<int, IslandSpec> specs = {};
  // What the plan expects checkpoints, snapshots, RL releases and samples to cost in traffic.
  double store_usd_h = 0;
  double last_download_usd = 0;              // As planned. It is kept back of --max-cost.
  double earlier_heads_usd = 0;              // What its head nodes had cost when it was resumed.
  std::optional<LinkCheck> link_check = {};  // Until the controller has chosen the exchange.

  IslandSpec spec(int seat) const { return specs.contains(seat) ? specs.at(seat) : IslandSpec{}; }
  // The number of seats that share the training data.
  int trainer_seats() const {
    int out = 0;
    while (out < seats() && spec(out).trains()) {
      ++out;
    }
    return out;
  }
  // The end of the trainers and the rollout islands.
  int seats_before_teacher() const { return seats() - (spec(seats() - 1).teaches() ? 1 : 0); }
  // Slots, then those for `yeto join`.
  int seats() const {
    return static_cast<int>(std::ssize(islands) + flags.integer("external-learners"));
  }
  // Some islands are behind a node daemon: there is a relay, and all speak TLS.
  bool has_nodes() const { return !offers.empty() || flags.integer("external-learners") > 0; }
  std::vector<Slot> slurm_offers() const;
  bool has_head() const { return flags.text("controller") == "head"; }
  bool has_controller_job() const { return flags.text("controller") == "slurm"; }
};

std::string run_record_json(const RunRecord& record);
Status write_run_record(const RunPaths& paths, const RunRecord& record);
// The record of a run that goes on after its end. run.json stays what it was.
Status write_resumed_record(const RunPaths& paths, const RunRecord& record);
// The newest of the two, with the exchange that the controller has chosen.
Result<RunRecord> read_run_record(const RunPaths& paths);

// By trainer, the seats of its rollout islands. The numbers differ by at most one, and islands in
// the same region come together first.
std::vector<std::vector<int>> rollout_groups(const RunRecord& record);

CoreConfig core_config(const RunRecord& record);
// How merges are made, as JSON values by their names in an artifact's recipe.
std::map<std::string, std::string> merge_recipe(const FlagValues& flags);

struct ProcessState {
  std::optional<Handle> handle = {};
  int restarts = 0;
  std::string failure = {};  // see IslandView
};
struct StoredIsland {
  int id = 0;
  std::string state = {};
  int attempt = -1;
  std::optional<Handle> handle = {};
  std::optional<int> exit = {};
  int restarts = 0;
  std::string offer = {};    // of its newest machines
  std::string failure = {};  // see IslandView
  std::string queue = {};    // its batch job and why that waits
};
struct StoredState {
  std::string name = {};
  std::string run_id = {};
  RunState state = RunState::kPending;
  std::string phase = {};  // empty once the run is over
  std::optional<int> exit = {};
  std::string error = {};
  std::vector<StoredIsland> islands = {};
  ProcessState syncer = {};
  std::string artifact = {};
  double usd_h = 0;  // of the machines that it has now
  double spent_usd = 0;
  std::optional<double> max_cost_usd = {};  // With what fallback machines have added.
  double updated_at = 0;
  std::uint64_t seq = 0;
  std::string disk_shortage = {};  // on the controller's machine, in words
  std::string stall = {};          // As in CoreView.
  StepCheck steps = {};
  // The final state and exit code, from the delivery until the last machine is released.
  std::optional<RunState> outcome = {};
  std::optional<int> outcome_exit = {};
  std::optional<double> state_upload_s = {};  // Of a lone island, as it was last measured.
};

// Keys of the file that this version does not know stay. kConflict if it is of a newer schema.
Status write_state(const RunPaths& paths, const StoredState& state);
Result<StoredState> read_state(const RunPaths& paths);

// controller.json: who the controller of the run is, alive or not.
Status write_controller(const RunPaths& paths, const Handle& handle);
Result<Handle> read_controller(const RunPaths& paths);

struct StopRequest {
  std::string id = {};
  StopMode mode = StopMode::kFinish;
  std::string by = {};
  std::string reason = {};
  std::optional<int> island = {};  // only this one is to end, whatever the mode
};
std::string_view stop_mode_name(StopMode mode);
StopMode stop_mode_of(std::string_view name);
Status write_stop(const RunPaths& paths, const StopRequest& request);
Result<StopRequest> read_stop(const RunPaths& paths);

}  // namespace yeto::fleet
