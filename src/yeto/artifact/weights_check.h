// SPDX-License-Identifier: Apache-2.0
// Whether saved weights are fit to be published: they are opened again, not
// remembered. Thread-safe.
#pragma once

#include <cstdint>
#include <filesystem>
#include <map>
#include <string>
#include <vector>

#include "yeto/base/bytes.h"
#include "yeto/base/result.h"

namespace yeto::artifact {

struct WantedTensor {
  std::vector<std::uint64_t> shape;
  ByteView bytes = {};  // its values as they should have been saved; empty: not compared
};
struct WeightRules {
  std::map<std::string, WantedTensor> tensors = {};  // empty: whatever is there
  bool trained = false;                              // some B matrix of an adapter is not zero
};

// Looks at every safetensors file of `names`. kDamaged with tensor and file: a tensor that is
// missing, unknown, empty, of another shape, not finite or not as wanted; an adapter that does
// nothing.
Status check_weights(const std::filesystem::path& folder, const std::vector<std::string>& names,
                     const WeightRules& rules);

// Whether a tensor is a clipping bound of Gemma 4's towers, for which infinity means no clipping.
bool is_clipping_bound(std::string_view tensor);

}  // namespace yeto::artifact
