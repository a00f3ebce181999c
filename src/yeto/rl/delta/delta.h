// SPDX-License-Identifier: Apache-2.0
// A lossless delta between two blocks of 16-bit values, made for bf16 weights after an optimizer
// step. A step of a given size changes a small weight far more often than a large one. So positions
// are split into classes by the old value's exponent, and each class codes its own gaps between
// changes. Format: docs/formats/rl_release.md. The functions are thread-safe.
#pragma once

#include <cstdint>
#include <span>

#include "yeto/base/bytes.h"

namespace yeto::rl {

inline constexpr std::size_t kDeltaValuesMax = std::size_t{1} << 24;

// Both give the same bytes. kBest follows tensor/kernels.h.
enum class DeltaLoops : std::uint8_t { kBest, kPortable };

// The blocks have the same size, at most kDeltaValuesMax. The delta of equal blocks is empty.
Bytes encode_delta(std::span<const std::uint16_t> before, std::span<const std::uint16_t> after,
                   DeltaLoops loops = DeltaLoops::kBest);

// Turns the old values into the new ones. Returns false if the delta is malformed or does not fit
// them; some values may have changed by then.
bool apply_delta(ByteView delta, std::span<std::uint16_t> values,
                 DeltaLoops loops = DeltaLoops::kBest);

}  // namespace yeto::rl
