// SPDX-License-Identifier: Apache-2.0
// Whether the machines that may score the `code` reward can confine a program.
#pragma once

#include "yeto/fleet/ops/launch/launch.h"

namespace yeto::fleet::ops {

// Asks this machine and SSH hosts, fallbacks included; boot prepares rented ones. kSetup if one
// cannot, but a resumed run only gets a note. So does a machine that cannot be asked.
Status check_sandboxes(Launch& launch);

}  // namespace yeto::fleet::ops
