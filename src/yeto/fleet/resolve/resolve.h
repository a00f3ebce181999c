// SPDX-License-Identifier: Apache-2.0
// Decides everything that the flags of `yeto shape`, `yeto launch` or a resume leave open. No I/O.
#pragma once

#include "yeto/fleet/resolve/facts.h"
#include "yeto/fleet/resolve/failure.h"

namespace yeto::fleet {

// Some facts can be gathered only after some decisions. A command therefore resolves as far as its
// facts allow, gathers more, and resolves again from the same flags.
enum class Stage {
  kFlags,     // The command's flags, or those of the stored run with the command's changes.
  kPlanner,   // What the planner is asked.
  kMachines,  // The islands and the controller have their places.
  kLearner,   // What the learner's check is asked.
  kRun,       // All that the run records.
};

struct Resolved {
  RunRecord record;  // Its run_spec() is what the controller gets.
  Notes notes;
  std::shared_ptr<const ShapeAnswer> estimate;  // The plan of a rented fleet or an RL dry run.
  bool fleet_changed = false;                   // A resumed run is placed again.
  bool resized = false;                         // It has another number of islands than before.
  bool creates_bucket = false;  // Its control store is a temporary bucket that does not exist yet.
  bool measures_links = false;  // They will choose the exchange or the codec.
  bool links_choose_codec = false;        // Of weights.
  std::optional<RunRecord> with_weights;  // At Stage::kLearner: the run that slow links would get.
  std::optional<Error> cannot_connect;    // Why a launch of a plan would need other flags.
};

Outcome<Resolved> resolve(const FlagValues& flags, const Facts& facts, Stage until = Stage::kRun);

// Sets the flags that need the run's id and folder.
void assign_folder(RunRecord& record, const RunPaths& paths);

// The run of --gpu kept:NAME, or an empty text.
std::string kept_run_name(const FlagValues& flags);
// The flags with that run's islands and head node spelled out. kConflict if they ask for others.
Result<FlagValues> with_kept_machines(FlagValues flags, const KeptRun& kept);

// The flags of a new run that trains as this one does.
FlagValues repeating_flags(const RunRecord& record);

// The flags with the fleet and the settings that the planner has chosen for them.
FlagValues with_picks(FlagValues flags, const ChosenFleet& chosen);
// The flags that start this very fleet.
FlagValues launch_flags(const ShapeAnswer& answer);

// Questions that gathering needs too.

// The machines that the island may get, and those of all islands.
std::vector<Slot> machines_for(const RunRecord& record, int seat);
std::vector<Slot> all_machines(const RunRecord& record, bool trainers_only = false);
bool costs_money(const RunRecord& record);
// Refuses flags that contradict what `slot` says about a trainer.
Status check_island_options(const FlagValues& flags, const Slot& slot);
Result<Slot> parse_controller_job(const std::string& text);
// Whether the run has --epochs, or will get it because it has no limit.
bool counts_epochs(FlagValues flags);
// `flags` are those that the check ran with, or that were resolved from it.
DataSize data_size_of(const LearnerCheck& check, const FlagValues& flags);
// A field of the parent's recipe, as JSON.
std::optional<std::string> told_by(const lineage::Parent& parent, const std::string& field);
// Whether --branch-from would accept the parent.
bool can_branch(const lineage::Parent& parent, RunRecord record);

}  // namespace yeto::fleet
