// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/island_spec.h"

#include "yeto/base/format.h"

namespace yeto::fleet {

const DeviceKind& IslandSpec::device_on(const Slot& slot) const {
  const DeviceKind* own = find_device(device);
  return own != nullptr ? *own : slot_device(slot);
}

std::string IslandSpec::problem() const {
  if (program.empty()) {
    return "an island has no program";
  }
  if (!device.empty() && find_device(device) == nullptr) {
    return strf("this build does not support the device \"{}\"", device);
  }
  const bool unheard = !trains() && heartbeat == HeartbeatSource::kSyncer;
  return unheard ? "only a trainer can send its heartbeat through the syncer" : "";
}

}  // namespace yeto::fleet
