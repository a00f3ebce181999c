// SPDX-License-Identifier: Apache-2.0
// Forwards to the config module.
#pragma once

#include "yeto/config/nearest.h"

namespace yeto::fleet {
using namespace config;
}
