// SPDX-License-Identifier: Apache-2.0
// The list of runs that `yeto status` prints.
#pragma once

#include "yeto/fleet/view/status.h"

namespace yeto::fleet {

// "-" if the value is unknown.
std::string number_cell(const std::optional<std::int64_t>& value);
std::string number_cell(const std::optional<double>& value, int digits);
std::string score_cell(const std::optional<double>& score);

std::string runs_table(const std::vector<RunStatus>& runs);

}  // namespace yeto::fleet
