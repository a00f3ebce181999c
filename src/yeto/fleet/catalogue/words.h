// SPDX-License-Identifier: Apache-2.0
// Forwards to base.
#pragma once

#include "yeto/base/words.h"

namespace yeto::fleet {
using yeto::joined;
using yeto::number_of;
using yeto::plain_name;
using yeto::split;
}  // namespace yeto::fleet
