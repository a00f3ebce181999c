// SPDX-License-Identifier: Apache-2.0
// Finds before the price question what would otherwise fail on a machine that is already paid for.
// Only what is certain refuses a launch; a question that nobody answers becomes a note.
#pragma once

#include "yeto/fleet/ops/launch/launch.h"

namespace yeto::fleet::ops {

// Stores, downloads, ports and offers. The learner's check has run.
Checked check_before_renting(Launch& launch, const Context& context);

}  // namespace yeto::fleet::ops
