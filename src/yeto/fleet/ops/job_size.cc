// SPDX-License-Identifier: Apache-2.0
// Tells a plan whether a launch would accept it, and how much data its job has.
#include <algorithm>

#include "yeto/config/conditions.h"
#include "yeto/fleet/ops/launch_steps.h"
#include "yeto/fleet/ops/learner_check.h"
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

// Fails if the learner's check cannot run here yet, which says nothing against the plan.
Checked prepare_check(RunRecord& record) {
  FlagValues& flags = record.flags;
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
  if (config::is_rl(flags) && !flags.has("reward-function") && !flags.has("rl-env") &&
      !flags.has("custom-agent-function-path")) {
    return fail(
        Error{ErrorCode::kUsage, "the check of the prompts needs --reward-function", "", ""});
  }
  return Unit{};
}

// What is wrong with the flags on how to read the data, which itself need not exist yet.
std::vector<FlagError> data_flag_errors(FlagValues flags) {
  flags.forget("data");
  flags.forget("val-data");
  std::vector<FlagError> errors;
  check_sources(flags, errors);
  return errors;
}

Checked try_launch(ShapeAnswer& answer, const Context& context) {
  Launch launch;
  FlagValues& flags = launch.record.flags = answer.launch;
  YETO_TRY(fail_if_any({machine_conflicts(flags), data_flag_errors(flags)}));
  YETO_TRY(arrange_islands(launch, answer.chosen));
  // These machines can train the job, so the plan stands, but the user must say how they connect.
  if (const Status arranged = arrange_nodes(launch); !arranged) {
    answer.launch = {};
    answer.chosen.notes.push_back(strf("a launch needs other flags, because {}; {}",
                                       arranged.error().what, arranged.error().hint));
  }
  YETO_TRY(check_learner_flags(launch.record, answer.chosen.notes));
  // With another limit and no --epochs, the length of the job does not depend on the data.
  FlagValues limited = flags;
  if (!flags.has("data") || !answer.plan.figures.egress_usd_h ||
      (!flags.has("epochs") && !config::apply_limit_rule(limited))) {
    return Unit{};
  }
  const Checked prepared = prepare_check(launch.record);
  Checked checked = prepared ? run_learner_check(launch, context) : prepared;
  if (checked) {
    answer.data = data_size_of(launch);
    return Unit{};
  }
  // The other errors are about files and packages, which may be there by the time of the launch.
  const FlagError& error = checked.error().errors.front();
  if (prepared && (error.code == ErrorCode::kConflict || error.code == ErrorCode::kType ||
                   error.code == ErrorCode::kRange)) {
    return checked;
  }
  answer.chosen.notes.push_back("the size of the data is unknown: " + error.what);
  return Unit{};
}

}  // namespace

void size_estimate(Launch& launch) {
  if (launch.estimate) {
    ShapeAnswer sized = *launch.estimate;
    sized.data = data_size_of(launch);
    launch.estimate = std::make_shared<ShapeAnswer>(std::move(sized));
  }
}

void check_as_launch(ShapeAnswer& answer, const Context& context) {
  if (!answer.chosen.errors.empty()) {
    return;
  }
  if (const Checked checked = try_launch(answer, context); !checked) {
    answer.chosen.errors = checked.error().errors;
    answer.launch = {};
  }
}

}  // namespace yeto::fleet::ops
