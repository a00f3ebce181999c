// SPDX-License-Identifier: Apache-2.0
// Muon's orthogonalization, as in python/yeto/backends/torch/muon.py. Thread-safe.
#pragma once

#include <cstddef>
#include <span>

namespace yeto::merge {

// Keeps the singular vectors of a row-major matrix, makes its singular values about equal, and
// scales it to the size of an AdamW update. A zero matrix stays zero.
void muon_update(std::span<float> matrix, std::size_t columns);

}  // namespace yeto::merge
