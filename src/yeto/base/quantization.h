// SPDX-License-Identifier: Apache-2.0
// Which quantized checkpoints Yeto reads, and what their config.json says of them. Pure functions.
#pragma once

#include <array>
#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/result.h"

namespace yeto {

enum class WeightFormat : std::uint8_t { kPlain, kBitsAndBytes4, kMxfp4, kFp8 };

// "bitsandbytes 4-bit", "MXFP4" or "FP8"; empty for plain weights.
std::string_view weight_format_name(WeightFormat format);

// The format of Transformers' `quant_method`. kModel, with its name, if Yeto does not read it.
Result<WeightFormat> weight_format_of(std::string_view method);

struct Quantization {
  WeightFormat format = WeightFormat::kPlain;
  // FP8: the rows and columns that share a scale; zeros if the config does not say.
  std::array<std::uint64_t, 2> block = {};
  // bitsandbytes: whether the scales are quantized too.
  bool double_quantization = false;
  // The modules that stay in 16 bits, by a part of their names.
  std::vector<std::string> skipped = {};
};

// Text that is not a JSON object counts as plain. Errors are those of weight_format_of.
Result<Quantization> read_quantization(std::string_view config_json);

}  // namespace yeto
