// SPDX-License-Identifier: Apache-2.0
// What a machine has, and whether an island can be on it. Pure functions.
#pragma once

#include <string>
#include <vector>

#include "yeto/fleet/spec/island_spec.h"

namespace yeto::fleet {

// For sh, on this machine or another; parse_hardware reads what it prints.
std::string probe_script();

struct Hardware {
  struct Gpu {
    std::string name;  // as the driver says it
    double memory_gib = 0;
    std::string driver;
    std::string card;  // As the catalogue names it; empty for an unknown device that is not CUDA.
  };
  double time = 0;  // wall seconds
  int cores = 0;
  double disk_free_bytes = 0;
  std::vector<Gpu> gpus;
};
// kNodeUnfit for a text of something else.
Result<Hardware> parse_hardware(const std::string& text);

// All its cards, or else its cores. kGpuUnknown for a card that is not known, or several kinds.
Result<Slot> slot_of(const Hardware& hardware);

// kNodeUnfit with what was measured. `ahead_s`: by which its clock is ahead of the controller's.
Status preflight(const Hardware& hardware, const Slot& slot, double input_bytes, double ahead_s);

}  // namespace yeto::fleet
