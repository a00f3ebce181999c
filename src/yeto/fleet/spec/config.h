// SPDX-License-Identifier: Apache-2.0
// Forwards to the config module.
#pragma once

#include "yeto/config/config.h"
#include "yeto/fleet/spec/conflicts.h"

namespace yeto::fleet {
using namespace config;
}
