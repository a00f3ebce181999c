// SPDX-License-Identifier: Apache-2.0
// Checks of a launch that need only this machine: input files, the output, and the run's name.
// They create nothing.
#pragma once

#include "yeto/fleet/ops/context.h"
#include "yeto/fleet/spec/flag_copies.h"

namespace yeto::fleet::ops {

struct Located {
  FlagTexts spellings;  // Values as every process can use them, whatever folder it is in.
  std::vector<FlagError> errors;
};

// The model, the data and the chat template.
Located locate_inputs(const FlagValues& values);
// Only --data, --val-data, --data-columns and --template-arg.
void locate_sources(const FlagValues& values, Located& out);
// The inputs, the stores, the output and the name.
Located locate_places(const FlagValues& values, const Registry& registry);
Located locate_output(const FlagValues& values, const Registry& registry);

// What is wrong with the flags about machines.
std::vector<FlagError> machine_conflicts(const FlagValues& flags);
// Nothing if the name is free. A run that is over, or whose launch died, does not hold its name.
std::optional<FlagError> busy_name(const Registry& registry, const std::string& name);
// An error in one value of a flag, given without dashes. `error.where` is the path looked at.
FlagError value_error(std::string_view flag, const std::string& value, const Error& error);

}  // namespace yeto::fleet::ops
