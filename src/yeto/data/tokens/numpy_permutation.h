// SPDX-License-Identifier: Apache-2.0
// The shuffle with which the datasets library splits off validation rows.
#pragma once

#include <cstdint>
#include <vector>

namespace yeto::data {

// Equals numpy.random.default_rng(seed).permutation(count).
std::vector<std::uint32_t> numpy_permutation(std::uint64_t seed, std::uint32_t count);

}  // namespace yeto::data
