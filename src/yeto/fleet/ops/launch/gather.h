// SPDX-License-Identifier: Apache-2.0
// Gathers the facts of a launch or a resume, stage by stage. All its I/O before the price question
// is here or in checks/, and all its decisions are in fleet/resolve.
#pragma once

#include "yeto/fleet/ops/launch/launch.h"

namespace yeto::fleet::ops {

class Gatherer {
 public:
  Gatherer(const FlagValues& given, const Context& context) : given_(given), context_(context) {
    context_.check_outputs = std::make_shared<Context::CheckOutputs>();
  }

  // Gives `launch` what follows from the facts so far. Its notes stay those of the gathering.
  Checked resolve(Stage until);

  // Asks hosts, stores and clouds for the planner, plans, and checks access to the machines.
  Checked plan_machines();
  // Runs the learner's check of a new run.
  Checked check_training();
  // Checks what the resolved run depends on, and resolves it for the last time.
  Checked finish();

  Facts facts;
  Launch launch;

 private:
  Checked gather_request();
  Checked run_check_if_reachable();
  void gather_for_link_check();

  const FlagValues& given_;
  Context context_;
  Notes decisions_;
};

// Nothing except in RL.
std::optional<ModelTraits> model_traits(const FlagValues& flags);
// What the sizes of machines depend on. Refuses files that may not be sent to them.
Status gather_sizes(const Resolved& placed, Facts& facts);

}  // namespace yeto::fleet::ops
