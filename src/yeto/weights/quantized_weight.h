// SPDX-License-Identifier: Apache-2.0
// The values of a weight that a checkpoint stores as codes and scales. Thread-safe.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <variant>
#include <vector>

#include "yeto/weights/safetensors.h"

namespace yeto::weights {

// Each code selects a level, and each block of the flattened values has a scale.
struct BlockCodes {
  TensorRef codes;
  std::vector<float> levels;
  std::uint64_t block = 0;
};

// Two codes in a byte, the first in the high half. With double quantization a block's scale is
// `offset` plus a value of `scale_codes`, and `scales` belong to the blocks of those codes.
struct BitsAndBytesLayout {
  BlockCodes values;
  TensorRef scales;
  std::optional<BlockCodes> scale_codes = {};
  float offset = 0;
};

// The weight [experts, in, out] is stored as `codes` [experts, out, in / 32, 16], with the first
// E2M1 value in the low half of a byte, and `exponents` [experts, out, in / 32], biased by 127.
struct Mxfp4Layout {
  static constexpr std::uint64_t kBlock = 32;
  TensorRef codes;
  TensorRef exponents;
};

// E4M3 values. Each block of each matrix has a scale; the last blocks may be smaller.
struct Fp8Layout {
  TensorRef codes;
  TensorRef scales;
  std::uint64_t block_rows = 0;
  std::uint64_t block_columns = 0;
};

// Llama 4's experts [experts, in, out], stored as linear layers so that bitsandbytes reaches them.
// `matrices` are [out, in] for each expert, or its two halves for the gate and up projections.
struct LinearExpertsLayout {
  std::vector<TensorRef> matrices;
};

// quantized_checkpoint.h makes these, and checks that the sizes fit each other.
struct QuantizedWeight {
  TensorInfo info;  // Of the dequantized weight, which has no bytes in any file.
  std::variant<BitsAndBytesLayout, Mxfp4Layout, Fp8Layout, LinearExpertsLayout> layout;
};

std::uint64_t value_count(const TensorInfo& info);

// The values from `first` on of a tensor that is quantized or has a weight's dtype; they must
// exist. The memory behind the file is given back.
void read_values(const TensorRef& tensor, std::uint64_t first, std::span<float> out);

}  // namespace yeto::weights
