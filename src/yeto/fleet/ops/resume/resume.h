// SPDX-License-Identifier: Apache-2.0
// `yeto launch --resume-run NAME`. A run that is over continues in its folder, wherever that is
// now, from the syncer's checkpoint and the islands' snapshots. A run whose controller is gone gets
// a new one, and one whose delivery has failed is delivered again.
#pragma once

#include "yeto/fleet/ops/launch/gather.h"
#include "yeto/fleet/resolve/resume.h"
#include "yeto/fleet/view/run_look.h"
#include "yeto/sync/jobs/checkpoint.h"

namespace yeto::fleet::ops {

// Finds the run and sets `launch.kind`. Of one that is over, it gathers all facts.
Checked gather_stored_run(const config::ParsedLine& line, Gatherer& gatherer,
                          const Context& context);

// resume_inputs.cc

// Locates the inputs. The hints of the errors name the command that finds them again.
std::vector<FlagError> find_inputs(const FlagValues& given, Gatherer& gatherer,
                                   const Registry& registry);
// Runs the learner's check, and fails with each input whose digest is not the recorded one.
Checked check_same_inputs(const FlagValues& given, const sync::CoreState* checkpoint,
                          Gatherer& gatherer, const Context& context);

// resume_fleet.cc

// The machines with the run's name where its head was, and where it is about to rent.
std::vector<Machine> machines_of_run(const RunRecord& before, const RunRecord& now,
                                     const Context& context);
// Refuses the copy of an active run, if it names machines or a store that the original may use.
Status check_not_shared(const RunLook& run);

// rate_change.cc

// Says so if a higher limit raises the learning rate, because the schedule gets longer. Without
// `steps_done`, the run had made all its steps.
void note_rate_change(const RunRecord& before, std::optional<std::int64_t> steps_done,
                      Launch& launch);

// reopen.cc

bool has_keys(const RunPaths& paths, const RunRecord& record);
// Writes the resumed record and a state that is not over. The caller has claimed the name.
Status reopen_run(Launch& launch, const Context& context);
// Delivers the artifact in the run's folder to the output.
Status deliver_again(Launch& launch);

}  // namespace yeto::fleet::ops
