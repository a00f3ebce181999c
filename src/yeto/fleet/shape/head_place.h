// SPDX-License-Identifier: Apache-2.0
// Where the controller and the syncer of a planned run go. One thread.
#pragma once

#include <string>
#include <vector>

#include "yeto/fleet/shape/market_data.h"
#include "yeto/fleet/shape/shape.h"

namespace yeto::fleet {

std::vector<std::string> all_rented_clouds();

// Gives the syncer its usual place, and returns the clouds on which it may move.
std::vector<std::string> place_syncer(const FlagValues& flags,
                                      const std::vector<std::string>& of_fleet, MarketData& clouds,
                                      ShapeAnswer& answer);

// The plan's lines on where the controller runs, and what happens while this machine is off.
std::string controller_lines(const ShapeAnswer& answer);

// Says what a head node costs that has to wait for the launching machine, and if the run would
// outlast it.
void note_head_limits(const FlagValues& flags, const ShapeAnswer& answer,
                      std::vector<std::string>& notes);

}  // namespace yeto::fleet
