// SPDX-License-Identifier: Apache-2.0
#include "yeto/weights/quantized_weight.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <limits>

#include "yeto/tensor/values.h"

namespace yeto::weights {
namespace {

// The number formats are those of the OCP Microscaling Formats specification.
constexpr std::array<float, 16> kE2m1 = {0.0F,  0.5F,  1,  1.5F,  2,  3,  4,  6,
                                         -0.0F, -0.5F, -1, -1.5F, -2, -3, -4, -6};

float e8m0_value(int byte) { return std::ldexp(1.0F, byte - 127); }

float e4m3_value(int byte) {
  if ((byte & 127) == 127) {
    return std::numeric_limits<float>::quiet_NaN();
  }
  const int exponent = (byte >> 3) & 15;
  const int significand = (byte & 7) + (exponent > 0 ? 8 : 0);
  const float magnitude = std::ldexp(static_cast<float>(significand), std::max(exponent, 1) - 10);
  return byte < 128 ? magnitude : -magnitude;
}

std::array<float, 256> byte_table(float (*value)(int)) {
  std::array<float, 256> table{};
  for (std::size_t byte = 0; byte < table.size(); ++byte) {
    table[byte] = value(static_cast<int>(byte));
  }
  return table;
}

float stored_scale(const TensorRef& scales, std::uint64_t index) {
  if (scales.info->dtype == DType::kU8) {
    return e8m0_value(scales.bytes()[index]);
  }
  const std::uint64_t width = dtype_bytes(scales.info->dtype);
  float scale = 0;
  decode_values(scales.info->dtype, scales.bytes().subspan(index * width, width), {&scale, 1});
  return scale;
}

float block_scale(const BitsAndBytesLayout& layout, std::uint64_t block) {
  if (!layout.scale_codes) {
    return stored_scale(layout.scales, block);
  }
  const BlockCodes& nested = *layout.scale_codes;
  const float level = nested.levels[nested.codes.bytes()[block]];
  const float centered = level * stored_scale(layout.scales, block / nested.block);
  return centered + layout.offset;
}

void dequantize(const BitsAndBytesLayout& layout, const TensorInfo& info, std::uint64_t first,
                std::span<float> out) {
  const BlockCodes& values = layout.values;
  const ByteView codes = values.codes.bytes();
  const std::uint64_t end = first + out.size();
  for (std::uint64_t at = first; at < end;) {
    const std::uint64_t block = at / values.block;
    const float scale = block_scale(layout, block);
    for (const std::uint64_t stop = std::min(end, (block + 1) * values.block); at < stop; ++at) {
      const unsigned byte = codes[at / 2];
      out[at - first] = values.levels[at % 2 == 0 ? byte >> 4U : byte & 15U] * scale;
    }
  }
  values.codes.file.release(codes.subspan(first / 2, out.size() / 2));
  // bitsandbytes rounds to the type that the weight had before it was quantized.
  Bytes rounded(out.size() * dtype_bytes(info.dtype));
  encode_values(info.dtype, out, rounded);
  decode_values(info.dtype, rounded, out);
}

void dequantize(const Mxfp4Layout& layout, const TensorInfo& info, std::uint64_t first,
                std::span<float> out) {
  static const std::array<float, 256> scales = byte_table(e8m0_value);
  const ByteView codes = layout.codes.bytes();
  const ByteView exponents = layout.exponents.bytes();
  const std::uint64_t rows = info.shape[1];
  const std::uint64_t columns = info.shape[2];
  const std::uint64_t matrix = rows * columns;
  const std::uint64_t end = first + out.size();
  for (std::uint64_t at = first; at < end;) {
    const std::uint64_t row = at / columns;
    const std::uint64_t stop = std::min(end, (row + 1) * columns);
    std::uint64_t stored = at / matrix * matrix + at % columns * rows + row % rows;
    const unsigned shift = stored % 2 == 0 ? 0 : 4;
    for (; at < stop; ++at, stored += rows) {
      const unsigned byte = codes[stored / 2];
      out[at - first] =
          kE2m1[(byte >> shift) & 15U] * scales[exponents[stored / Mxfp4Layout::kBlock]];
    }
    if (at % matrix == 0) {
      layout.codes.file.release(codes.subspan((at - matrix) / 2, matrix / 2));
    }
  }
}

void dequantize(const Fp8Layout& layout, const TensorInfo& info, std::uint64_t first,
                std::span<float> out) {
  static const std::array<float, 256> levels = byte_table(e4m3_value);
  const ByteView codes = layout.codes.bytes();
  const std::uint64_t rows = info.shape.end()[-2];
  const std::uint64_t columns = info.shape.back();
  const std::uint64_t scale_rows = (rows - 1) / layout.block_rows + 1;
  const std::uint64_t scale_columns = (columns - 1) / layout.block_columns + 1;
  const std::uint64_t end = first + out.size();
  for (std::uint64_t at = first; at < end;) {
    const std::uint64_t row = at / columns;
    const std::uint64_t scale_row = row / rows * scale_rows + row % rows / layout.block_rows;
    const std::uint64_t scale_column = at % columns / layout.block_columns;
    const float scale = stored_scale(layout.scales, scale_row * scale_columns + scale_column);
    const std::uint64_t block_end = std::min(columns, (scale_column + 1) * layout.block_columns);
    for (const std::uint64_t stop = std::min(end, row * columns + block_end); at < stop; ++at) {
      out[at - first] = levels[codes[at]] * scale;
    }
  }
  layout.codes.file.release(codes.subspan(first, out.size()));
}

// It is fast only if `out` has many rows.
void dequantize(const LinearExpertsLayout& layout, const TensorInfo& info, std::uint64_t first,
                std::span<float> out) {
  const std::uint64_t rows = info.shape[1];
  const std::uint64_t columns = info.shape[2];
  const std::uint64_t outputs = layout.matrices.front().info->shape[0];
  const std::uint64_t end = first + out.size();
  std::vector<float> values;
  for (std::uint64_t begin = first; begin < end;) {
    const std::uint64_t expert = begin / (rows * columns);
    const std::uint64_t stop = std::min(end, (expert + 1) * rows * columns);
    for (std::uint64_t top = begin; top < std::min(stop, begin + columns); ++top) {
      const std::uint64_t output = expert * columns + top % columns;
      values.resize((stop - top - 1) / columns + 1);
      read_values(layout.matrices[output / outputs], output % outputs * rows + top / columns % rows,
                  values);
      for (std::size_t i = 0; i < values.size(); ++i) {
        out[top - first + i * columns] = values[i];
      }
    }
    begin = stop;
  }
}

}  // namespace

std::uint64_t value_count(const TensorInfo& info) { return tensor_bytes(DType::kU8, info.shape); }

void read_values(const TensorRef& tensor, std::uint64_t first, std::span<float> out) {
  YETO_CHECK(first + out.size() <= value_count(*tensor.info), "a read ends after its tensor");
  if (tensor.quantized) {
    std::visit([&](const auto& layout) { dequantize(layout, *tensor.info, first, out); },
               tensor.quantized->layout);
    return;
  }
  const std::uint64_t width = dtype_bytes(tensor.info->dtype);
  const ByteView bytes = tensor.bytes().subspan(first * width, out.size() * width);
  decode_values(tensor.info->dtype, bytes, out);
  tensor.file.release(bytes);
}

}  // namespace yeto::weights
