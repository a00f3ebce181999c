// SPDX-License-Identifier: Apache-2.0
// The parts of a launch, grouped by the file that defines them.
#pragma once

#include "yeto/adapter/model_identity.h"
#include "yeto/base/capture.h"
#include "yeto/base/exchange_mode.h"
#include "yeto/config/rules.h"
#include "yeto/fleet/ops/launch/launch.h"
#include "yeto/fleet/view/run_look.h"
#include "yeto/sync/jobs/checkpoint.h"

namespace yeto::fleet::ops {

inline void set_by_rule(FlagValues& flags, FlagName name, std::string text) {
  flags.set(name, {std::move(text), "", "rule"});
}

// Whether the flag is on the command line itself.
inline bool is_typed(const FlagValues& flags, FlagName name) {
  const config::Setting* const setting = flags.find(name);
  return setting != nullptr && setting->origin == "argv";
}

// input_checks.cc
// An error in one value of a flag, given without dashes. `error.where` is the path looked at.
FlagError value_error(std::string_view flag, const std::string& value, const Error& error);
// Makes paths absolute, and checks the input files, the output and the name. Creates nothing.
std::vector<FlagError> check_places(FlagValues& values, const Registry& registry);
// The same for the model, the data and the chat template alone.
std::vector<FlagError> check_inputs(FlagValues& values);
// Nothing if the name is free. A run that is over, or whose launch died, does not hold its name.
std::optional<FlagError> busy_name(const Registry& registry, const std::string& name);

// data_sources.cc
// Checks --data, --val-data, --data-columns and --template-arg.
void check_sources(FlagValues& values, std::vector<FlagError>& errors);
// Pins Hub models and datasets to the checked commits, so that a restarted island reads the same.
void pin_sources(FlagValues& values, const LearnerCheck& check);

// early_checks.cc
// The last checks before the price question, also of --dry-run and of a resumed run. Whatever could
// fail after the question and can be known now belongs here. The learner's check has run.
Checked check_before_renting(Launch& launch, const Context& context);

// learner_check.cc
// Runs the learner with --check, which also builds the token cache, and stores what it reports.
Checked run_learner_check(Launch& launch, const Context& context);

// island_backends.cc
// Refuses flags that contradict what `slot` says about a trainer.
Status check_island_options(const FlagValues& flags, const Slot& slot);
// Refuses an island that breaks a rule of config/capabilities.def on one of its machines.
Checked check_capabilities(const RunRecord& record, const config::Facts& model);
// Leaves the experts without an adapter on all islands if one of them cannot give them one.
void settle_expert_rank(Launch& launch, const config::Facts& model);
// Replaces --rl-backend auto by what the check has chosen, unless the trainers may differ in it.
void store_rl_backend(RunRecord& record, const LearnerCheck& check);
// Lets the planner choose again what it chose for the machines that a resumed run had before.
void reopen_rl_choices(const FlagValues& given, FlagValues& flags);
// Refuses layout flags that no trainer would use, and options of a trainer on a rollout island.
Status check_unused_settings(const RunRecord& record);

// placement.cc
// The machines that the island may get.
std::vector<Slot> machines_for(const RunRecord& record, int seat);
// What is wrong with the flags about machines. Uses no network.
std::vector<FlagError> machine_conflicts(FlagValues& flags);
// Chooses the islands' offers and the controller's place, and checks access to clouds and hosts.
Checked place_islands(Launch& launch, const Context& context);
// Adds disk space and set-up time for the images that the learner's check has found.
void allow_for_images(RunRecord& record);
// Grows automatic disks by what a branch stores. Call it after find_parent.
Status allow_for_parent(RunRecord& record);
// The parts of place_islands that need neither files nor the network.
Checked arrange_islands(Launch& launch, const ChosenFleet& chosen);
Status arrange_nodes(Launch& launch);
// The last part of place_islands, for a run that keeps its offers.
Checked check_providers(Launch& launch, const Context& context);
bool costs_money(const RunRecord& record);

// max_cost.cc
// Gives a rented run without --max-cost the default limit, and refuses a limit that allows no
// training. Call it after the learner's check. `spent_usd` is what a resumed run has cost.
Checked settle_cost_limit(Launch& launch, double spent_usd = 0);

// lasting_place.cc
// Names a temporary bucket if the run needs one, or refuses a head node that could be billed
// without limit. Call it after stores and credentials have been checked: the bucket does not exist
// yet.
Checked settle_lasting_place(Launch& launch);

// job_size.cc
// Gives the estimate of a launch, if it has one, what the learner's check has counted.
void size_estimate(Launch& launch, double spent_usd = 0);
// run_learner_check, except that what an offline dry run cannot read becomes a note. An
// automatic --seq-len is lowered if the machines cannot hold it.
Checked check_inputs_at_length(Launch& launch, const Context& context);

// substitutes.cc
// Leaves out, with a note, substitutes on clouds whose credentials the controller could not use.
void drop_unusable_substitutes(Launch& launch, const Context& context);

// exchange_choice.cc
// Gives a fleet of one island --exchange none, or else lossless merges. Call it after find_parent.
void settle_lone_island(Launch& launch);
// Whether the run has gradients only if its measured links allow it.
bool chooses_by_links(const Launch& launch);
// Records what the links must carry, and how the run `with_weights` differs.
Status add_link_check(Launch& launch, const Launch& with_weights);
// On the user's own machines: f32 if gradients cross no link, or else what the measured links
// allow.
void choose_gradient_codec(Launch& launch);

// weight_exchange.cc
// Sets the rate, momentum and interval that the user left open, for islands that exchange weights.
void tune_weight_exchange(Launch& launch);

// parent.cc
// A field of the parent's recipe, as JSON.
std::optional<std::string> told_by(const lineage::Parent& parent, const std::string& field);
std::optional<ExchangeMode> recorded_exchange(const lineage::Parent& parent);
// The digest that manifests record of --model. A model on the Hub is downloaded for it.
Result<adapter::ModelIdentity> identity_of_model(const FlagValues& flags);
// Has the islands of a run that resumes on a repaired model report `before` in place of `now`.
void keep_digest(const std::string& now, const std::string& before, FlagValues& flags);
// Fetches and verifies what --resume-from or --branch-from names, and sets `launch.start`.
Status find_parent(Launch& launch, const Context& context);
// Fails with each difference from the parent that is not allowed. The others become notes.
Checked compare_with_parent(StartingPoint& begin, RunRecord& record, const LearnerCheck& check,
                            Notes& notes);
// Copies the parent into the run's folder, where restarted islands find it.
Status keep_parent(const StartingPoint& begin, const RunPaths& paths, FlagValues& flags);

// resume.cc
Outcome<Launch> prepare_resume(const config::ParsedLine& line, const Context& context);

// resume_inputs.cc
// Whether the flag only says where something is or goes (metrics too), or names code of an RL run.
bool is_place_flag(std::string_view flag);
bool is_code_flag(std::string_view flag);
// check_places for the inputs of a resumed run. The hints name the command that finds them again.
std::vector<FlagError> find_inputs(const FlagValues& given, FlagValues& flags,
                                   const Registry& registry);
// Runs the learner's check, and fails with each input whose digest is not the recorded one.
Checked check_same_inputs(const FlagValues& given, const RunRecord& recorded,
                          const sync::CoreState* checkpoint, Launch& launch,
                          const Context& context);

// resume_fleet.cc
bool is_fleet_flag(std::string_view flag);
// Places the islands and the controller again, if the command has such a flag.
Checked change_fleet(const FlagValues& given, Launch& launch, const Context& context);
// After the learner's check: refuses a number of islands that would change the global batch.
Checked check_same_batch(const RunRecord& before, const Launch& launch);

// rate_change.cc
// After the learner's check: says so if a higher limit raises the learning rate. Without
// `steps_done`, the run had made all its steps.
void note_rate_change(const RunRecord& before, std::optional<std::int64_t> steps_done,
                      Launch& launch);
// The machines with the run's name where its head was, and where it is about to rent.
std::vector<Machine> machines_of_run(const RunRecord& before, const RunRecord& now,
                                     const Context& context);
// Refuses the copy of an active run, if it names machines or a store that the original may use.
Status check_not_shared(const RunLook& run);

// reopen.cc
bool has_keys(const RunPaths& paths, const RunRecord& record);
// Writes the resumed record and a state that is not over. The caller has claimed the name.
Status reopen_run(Launch& launch, const Context& context);
// Delivers the artifact in the run's folder to the output.
Status deliver_again(Launch& launch);

// The error that a Python program of Yeto has printed, or else that it cannot run.
Failure python_failure(const Captured& ran, const std::string& python);

}  // namespace yeto::fleet::ops
