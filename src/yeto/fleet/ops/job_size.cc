// SPDX-License-Identifier: Apache-2.0
// Tells a plan how much data its job has, so that it can say what the whole job costs.
#include <algorithm>

#include "yeto/fleet/ops/launch_steps.h"
#include "yeto/fleet/shape/shape.h"

namespace yeto::fleet::ops {
namespace {

DataSize data_size_of(const Launch& launch) {
  const LearnerCheck& check = launch.check;
  DataSize out;
  if (check.tokens && launch.record.flags.has("epochs")) {
    out.tokens = static_cast<double>(*check.tokens) * launch.record.flags.number("epochs");
  }
  if (check.steps) {
    out.steps = static_cast<double>(*check.steps);
  }
  return out;
}

Outcome<DataSize> checked_size(const ShapeAnswer& answer, const Context& context) {
  Launch launch;
  RunRecord& record = launch.record;
  FlagValues& flags = record.flags = answer.launch;
  record.islands = answer.chosen.slots;
  for (int seat = 0; const Island& island : answer.plan.islands) {
    record.offers[seat] = {{island.slot}};
    record.specs[seat++].role = island.rl.trains() ? IslandRole::kTrainer : IslandRole::kRollout;
  }
  YETO_TRY(fail_if_any({check_inputs(flags)}));
  for (const char* flag : {"model", "data", "val-data"}) {
    const auto is_here = [](const std::string& place) { return place.starts_with('/'); };
    if (flags.on("offline") && !std::ranges::all_of(flags.list(flag), is_here)) {
      return fail(Error{ErrorCode::kConflict, "with --offline, only local files are read", "", ""});
    }
  }
  if (config::apply_limit_rule(flags)) {
    set_by_rule(flags, "epochs", "auto");
  }
  YETO_ASSIGN(record.programs, own_programs());
  YETO_TRY(run_learner_check(launch, context));
  return data_size_of(launch);
}

}  // namespace

void size_estimate(Launch& launch) {
  if (launch.estimate) {
    ShapeAnswer sized = *launch.estimate;
    sized.data = data_size_of(launch);
    launch.estimate = std::make_shared<ShapeAnswer>(std::move(sized));
  }
}

void count_data(ShapeAnswer& answer, const Context& context) {
  const FlagValues& flags = answer.asked;
  // With another limit and no --epochs, the length of the job does not depend on the data.
  FlagValues limited = flags;
  if (!flags.has("data") || !answer.chosen.errors.empty() || !answer.plan.figures.egress_usd_h ||
      (!flags.has("epochs") && !config::apply_limit_rule(limited))) {
    return;
  }
  if (const Outcome<DataSize> size = checked_size(answer, context)) {
    answer.data = *size;
  } else {
    answer.chosen.notes.push_back("the size of the data is unknown: " +
                                  size.error().errors.front().what);
  }
}

}  // namespace yeto::fleet::ops
