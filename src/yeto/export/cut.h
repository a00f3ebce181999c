// SPDX-License-Identifier: Apache-2.0
// The weights in an island's snapshot, with their files open. Internal to this module; thread-safe.
#pragma once

#include "yeto/store/snapshots.h"
#include "yeto/weights/safetensors.h"

namespace yeto::exporting {

struct Cut {
  store::Snapshot snapshot;
  std::string description;
  bool is_rl = true;                         // Only those of RL trainers contain their description.
  std::vector<weights::TensorInfo> tensors;  // With their whole shapes.
  std::vector<weights::SafetensorsFile> ranks;  // The rows in each follow those of the one before.

  // Copies the values of a tensor from `first` on.
  void read(std::string_view name, std::uint64_t first, std::span<float> out) const;
};

// `place` is FOLDER/step-N or URL/step-N. The optimizer's state is not read. kNotFound, kDamaged.
Result<Cut> open_cut(const std::string& place);

}  // namespace yeto::exporting
