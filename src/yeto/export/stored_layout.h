// SPDX-License-Identifier: Apache-2.0
// How the trained tensors of a result become those of its files, where the two differ: they
// are renamed, fused experts are split, and what was frozen is added. Internal to this module.
#pragma once

#include <map>
#include <string>
#include <vector>

#include "yeto/artifact/manifest.h"
#include "yeto/weights/model_folder.h"
#include "yeto/weights/safetensors.h"

namespace yeto::exporting {

struct StoredLayout {
  struct Origin {
    std::string trained;
    std::uint64_t first = 0;  // The stored tensor has the trained one's values from here on.
  };
  std::vector<weights::TensorInfo> tensors;  // Empty if they are stored as they were trained.
  std::map<std::string, Origin> origins;
  std::map<std::string, weights::TensorRef> frozen;
};

// The tensors of the model at `place`, which may be downloaded. kModel if it is not `base`.
Result<std::vector<weights::TensorRef>> tensors_in_base(const std::string& place,
                                                        const artifact::BasePart& base);

// The model at `place`, which may be downloaded. kNotFound; kModel if it is not `base`.
Result<weights::ModelFolder> open_run_base(const std::string& place,
                                           const artifact::BasePart& base);

// Takes the layout's files out of an unpacked description. Frozen tensors that it lacks come from
// the base model, which is `base_place` or else the recorded one, and may be downloaded.
// kDamaged; kNotFound without that model, and kModel if it is another one.
Result<StoredLayout> take_stored_layout(const std::filesystem::path& folder,
                                        const std::vector<weights::TensorInfo>& trained,
                                        const artifact::BasePart& base,
                                        const std::string& base_place);

}  // namespace yeto::exporting
