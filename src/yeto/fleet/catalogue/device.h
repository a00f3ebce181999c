// SPDX-License-Identifier: Apache-2.0
// The kinds of devices that islands can run on. A new kind is one row of kDevices.
#pragma once

#include <string_view>

namespace yeto::fleet {

struct DeviceKind {
  std::string_view name;  // the `device` column of gpus.csv, and the learner's --device
  // An island runs one process on each accelerator. Otherwise it counts cores, which are threads.
  bool accelerator = false;
  // A shell command that prints "name, memory in MiB, driver version" for each accelerator.
  std::string_view probe = {};
  std::string_view extras = {};  // of the yeto package, which a node installs for this device
};

inline constexpr DeviceKind kDevices[] = {
    {.name = "cpu"},
    {.name = "cuda",
     .accelerator = true,
     .probe =
         "nvidia-smi --query-gpu=name,memory.total,driver_version --format=csv,noheader,nounits",
     .extras = "qlora,linear-attention"},
};

// Returns null for a kind of device that this build cannot run on.
constexpr const DeviceKind* find_device(std::string_view name) {
  for (const DeviceKind& device : kDevices) {
    if (device.name == name) {
      return &device;
    }
  }
  return nullptr;
}

}  // namespace yeto::fleet
