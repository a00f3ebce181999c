// SPDX-License-Identifier: Apache-2.0
#include "yeto/adapter/tensor_maker.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <span>

#include "yeto/artifact/weights_check.h"
#include "yeto/base/format.h"
#include "yeto/tensor/kernels.h"
#include "yeto/tensor/values.h"
#include "yeto/weights/nf4.h"
#include "yeto/weights/quantized_weight.h"

namespace yeto::adapter {
namespace {

// Pieces stay in the second-level cache while they are made, written and digested.
constexpr std::uint64_t kPieceValues = std::uint64_t{1} << 15;
constexpr std::uint64_t kCopyBytes = std::uint64_t{1} << 18;
// Columns of a product made at once: the part of the second factor stays in the first-level cache.
constexpr std::uint64_t kColumns = 512;

std::vector<float> decoded(const weights::TensorRef& tensor) {
  std::vector<float> out(tensor.bytes().size() / dtype_bytes(tensor.info->dtype));
  decode_values(tensor.info->dtype, tensor.bytes(), out);
  return out;
}

// [rows, columns] → [columns, rows]
std::vector<float> turned(const std::vector<float>& matrix, std::uint64_t columns) {
  const std::uint64_t rows = matrix.size() / columns;
  std::vector<float> out(matrix.size());
  for (std::uint64_t i = 0; i < rows; ++i) {
    for (std::uint64_t j = 0; j < columns; ++j) {
      out[j * rows + i] = matrix[i * columns + j];
    }
  }
  return out;
}

struct Run {
  std::uint64_t first = 0;
  std::uint64_t count = 0;
};

// Calls `use(part, first in the part, at, count)` for what `run` has of each part of this size.
template <class Use>
void each_part(Run run, std::uint64_t size, const Use& use) {
  for (std::uint64_t at = 0; at < run.count;) {
    const std::uint64_t first = (run.first + at) % size;
    const std::uint64_t count = std::min(size - first, run.count - at);
    use((run.first + at) / size, first, at, count);
    at += count;
  }
}

void decode_from(const weights::TensorRef& tensor, std::uint64_t first, std::span<float> out) {
  const std::uint64_t element = dtype_bytes(tensor.info->dtype);
  decode_values(tensor.info->dtype, tensor.bytes().subspan(first * element, out.size() * element),
                out);
}

bool has_finite_values(const weights::TensorRef& tensor) {
  if (!tensor.quantized) {
    return all_finite(tensor.info->dtype, tensor.bytes());
  }
  std::vector<float> values;
  for (std::uint64_t first = 0; first < weights::value_count(*tensor.info); first += kPieceValues) {
    read_base_values(tensor, first, kPieceValues, values);
    if (!std::ranges::all_of(values, [](float value) { return std::isfinite(value); })) {
      return false;
    }
  }
  return true;
}

// [r, columns.count]
std::vector<float> columns_of_a(const LoraFactors& factors, std::uint64_t expert, Run columns) {
  std::vector<float> out(factors.rank() * columns.count);
  for (std::uint64_t k = 0; k < factors.rank(); ++k) {
    decode_from(factors.a, (expert * factors.rank() + k) * factors.inputs() + columns.first,
                std::span(out).subspan(k * columns.count, columns.count));
  }
  return out;
}

// [rows.count, r]
std::vector<float> rows_of_b(const LoraFactors& factors, std::uint64_t expert, Run rows) {
  std::vector<float> out(rows.count * factors.rank());
  const std::size_t adjacent = factors.experts == 1 ? out.size() : 1;
  for (std::size_t i = 0; i < out.size(); i += adjacent) {
    decode_from(factors.b, (rows.first * factors.rank() + i) * factors.experts + expert,
                std::span(out).subspan(i, adjacent));
  }
  return out;
}

// values[i, :] += scale · left[i, :]·right, all of them row after row.
void add_product(std::span<float> values, std::span<const float> left, std::span<const float> right,
                 std::uint64_t rank, float scale) {
  const std::uint64_t columns = right.size() / rank;
  const std::uint64_t rows = left.size() / rank;
  alignas(64) float sum[kColumns];
  for (std::uint64_t column = 0; column < columns; column += kColumns) {
    const std::uint64_t some = std::min(kColumns, columns - column);
    for (std::uint64_t row = 0; row < rows; ++row) {
      Sources sources;
      for (std::uint64_t k = 0; k < rank; k += sources.count) {
        sources.count = std::min<std::uint64_t>(kSources, rank - k);
        for (std::uint64_t m = 0; m < sources.count; ++m) {
          sources.at[m] = &right[(k + m) * columns + column];
          sources.weight[m] = left[row * rank + k + m];
        }
        kernels().sum_f32(sum, sources, k > 0, some, nullptr);
      }
      sources.count = 1;
      sources.at[0] = sum;
      sources.weight[0] = scale;
      kernels().sum_f32(&values[row * columns + column], sources, true, some, nullptr);
    }
  }
}

}  // namespace

struct TensorMaker::Whole {
  std::vector<std::vector<float>>
      right;                        // of each change: its second factor, [experts, r, columns]
  std::vector<float> magnitude;     // DoRA, of each output
  std::vector<float> column_scale;  // where outputs are columns: magnitude over norm
  std::vector<weights::Nf4Rounding> nf4;  // of each part
};

TensorMaker::TensorMaker(const MergedTensor& tensor, Rounding rounding, std::atomic<bool>& changed)
    : tensor_(tensor),
      rounding_(rounding),
      changed_(changed),
      as_is_(tensor.changes.empty() && !tensor.nf4 && !tensor.before && !tensor.source.quantized &&
             tensor.info.dtype == tensor.source.info->dtype) {
  const std::uint64_t element = dtype_bytes(tensor.info.dtype);
  const std::uint64_t bytes = weights::tensor_bytes(tensor.info.dtype, tensor.info.shape);
  if (bytes == 0) {
    return;
  }
  if (as_is_) {
    rows_ = bytes;
    piece_rows_ = kCopyBytes;
  } else {
    columns_ = tensor.info.shape.size() < 2 ? 1 : tensor.info.shape.back();
    rows_ = bytes / element / columns_;
    row_bytes_ = columns_ * element;
    // Whole blocks of NF4, whatever the columns are.
    const std::uint64_t step = weights::kNf4Block / std::gcd(weights::kNf4Block, columns_);
    piece_rows_ = std::max<std::uint64_t>(1, kPieceValues / columns_ / step) * step;
    if (tensor.source.quantized && tensor.info.shape.size() == 3) {
      // Experts may be stored transposed, with their blocks along our columns.
      piece_rows_ = std::max<std::uint64_t>(piece_rows_, weights::kNf4Block);
    }
  }
  pieces_ = (rows_ + piece_rows_ - 1) / piece_rows_;
  pieces_left_ = pieces_;
  piece_sums_.resize(as_is_ ? 0 : pieces_);
}

RoundingSums TensorMaker::rounding_sums() const {
  RoundingSums total;
  for (const RoundingSums& sums : piece_sums_) {
    total += sums;
  }
  return total;
}

TensorMaker::Rows TensorMaker::rows_of(std::size_t piece) const {
  const std::uint64_t first = piece * piece_rows_;
  return {first, std::min(piece_rows_, rows_ - first)};
}

Result<ByteView> TensorMaker::make(std::size_t piece, Workspace& work) {
  if (!work.given_bytes.empty()) {
    work.given->file.release(work.given_bytes);
    work.given_bytes = {};
  }
  const Rows rows = rows_of(piece);
  if (as_is_) {
    return give_source(rows, work);
  }
  std::call_once(prepared_, [this] { prepare(); });
  const std::shared_ptr<const Whole> whole = whole_;
  load(*whole, rows, work);
  load_base(rows, work);
  for (std::size_t i = 0; i < tensor_.changes.size(); ++i) {
    add_change(tensor_.changes[i], whole->right[i], rows, work);
  }
  scale_outputs(*whole, rows, work);
  work.out.resize(rows.count * row_bytes_);
  if (!encode(piece, work) && !artifact::is_clipping_bound(tensor_.info.name)) {
    return fail(not_finite(work));
  }
  if (tensor_.before && !changed_ && !equals_base(rows, work)) {
    changed_ = true;
  }
  if (--pieces_left_ == 0) {
    whole_.reset();
  }
  return ByteView(work.out);
}

Result<ByteView> TensorMaker::give_source(Rows rows, Workspace& work) const {
  const ByteView bytes = tensor_.source.bytes().subspan(rows.first, rows.count);
  if (!all_finite(tensor_.info.dtype, bytes) && !artifact::is_clipping_bound(tensor_.info.name)) {
    return fail(not_finite(work));
  }
  work.given = &tensor_.source;
  work.given_bytes = bytes;
  return bytes;
}

void TensorMaker::prepare() {
  auto whole = std::make_shared<Whole>();
  if (tensor_.nf4) {
    prepare_nf4(*whole);
  }
  for (const Change& change : tensor_.changes) {
    const LoraFactors& factors = *change.factors;
    std::vector<float>& right = whole->right.emplace_back();
    for (std::uint64_t e = change.expert; e < change.expert + rows_ / matrix_rows(); ++e) {
      const std::vector<float> own =
          change.transposed ? turned(rows_of_b(factors, e, {0, columns_}), factors.rank())
                            : columns_of_a(factors, e, {0, columns_});
      right.insert(right.end(), own.begin(), own.end());
    }
    if (factors.magnitude) {
      whole->magnitude = decoded(*factors.magnitude);
      if (change.transposed) {
        prepare_columns(*whole);
      }
    }
  }
  whole_ = std::move(whole);
}

void TensorMaker::prepare_nf4(Whole& whole) const {
  std::vector roundings(tensor_.nf4_parts, weights::Nf4Rounding(*tensor_.nf4));
  Workspace work;
  for (std::size_t piece = 0; piece < pieces_; ++piece) {
    const Rows rows = rows_of(piece);
    load(whole, rows, work);
    each_part({rows.first * columns_, work.values.size()}, nf4_part_values(),
              [&](auto part, auto /*first*/, auto at, auto count) {
                roundings[part].add(std::span(work.values).subspan(at, count));
              });
  }
  std::ranges::for_each(roundings, &weights::Nf4Rounding::finish);
  whole.nf4 = std::move(roundings);
}

// Norms of columns need every row before the first one can be scaled.
void TensorMaker::prepare_columns(Whole& whole) const {
  std::vector<double> squares(columns_);
  Workspace work;
  for (std::size_t piece = 0; piece < pieces_; ++piece) {
    const Rows rows = rows_of(piece);
    load(whole, rows, work);
    add_change(tensor_.changes[0], whole.right[0], rows, work);
    for (std::size_t i = 0; i < work.values.size(); i += columns_) {
      for (std::size_t j = 0; j < columns_; ++j) {
        const auto value = static_cast<double>(work.values[i + j]);
        squares[j] += value * value;
      }
    }
  }
  whole.column_scale = whole.magnitude;
  for (std::size_t j = 0; j < columns_; ++j) {
    whole.column_scale[j] /= static_cast<float>(std::sqrt(squares[j]));
  }
}

void TensorMaker::load(const Whole& whole, Rows rows, Workspace& work) const {
  read_base_values(tensor_.source, rows.first * columns_, rows.count * columns_, work.values);
  work.values.resize(rows.count * columns_);  // New tokens have rows after the source's end.
  if (const TokenRows* const tokens = tensor_.token_rows) {
    const std::uint64_t width = columns_ * dtype_bytes(tokens->values.info->dtype);
    for (std::size_t i = 0; i < tokens->indices.size(); ++i) {
      const std::uint64_t id = tokens->indices[i];
      if (id >= rows.first && id - rows.first < rows.count) {
        decode_values(tokens->values.info->dtype, tokens->values.bytes().subspan(i * width, width),
                      std::span(work.values).subspan((id - rows.first) * columns_, columns_));
      }
    }
  }
  if (!whole.nf4.empty()) {
    each_part({rows.first * columns_, work.values.size()}, nf4_part_values(),
              [&](auto part, auto first, auto at, auto count) {
                whole.nf4[part].round(first / weights::kNf4Block,
                                      std::span(work.values).subspan(at, count));
              });
  }
}

// Call it between load and add_change.
void TensorMaker::load_base(Rows rows, Workspace& work) const {
  if (!tensor_.before) {
    work.base.clear();
  } else if (tensor_.before->info == tensor_.source.info && tensor_.token_rows == nullptr) {
    work.base = work.values;  // They may have passed through NF4, which is no part of the update.
  } else {
    read_base_values(*tensor_.before, rows.first * columns_, work.values.size(), work.base);
  }
}

// False if a value is not finite.
bool TensorMaker::encode(std::size_t piece, Workspace& work) {
  if (!tensor_.before && !tensor_.trained_whole) {
    return encode_values(tensor_.info.dtype, work.values, work.out);
  }
  const TrainedValues values{tensor_.info.name, rows_of(piece).first * columns_, work.values,
                             work.base};
  const auto sums = work.rounder.encode(values, tensor_.info.dtype, rounding_, work.out);
  piece_sums_[piece] = sums.value_or(RoundingSums{});
  return sums.has_value();
}

void TensorMaker::add_change(const Change& change, const std::vector<float>& right, Rows rows,
                             Workspace& work) const {
  const LoraFactors& factors = *change.factors;
  const std::uint64_t rank = factors.rank();
  each_part(
      {rows.first, rows.count}, matrix_rows(), [&](auto matrix, auto first, auto at, auto count) {
        const std::uint64_t expert = change.expert + matrix;
        const Run own{change.first_row + first, count};
        const std::vector<float> left = change.transposed
                                            ? turned(columns_of_a(factors, expert, own), count)
                                            : rows_of_b(factors, expert, own);
        add_product(std::span(work.values).subspan(at * columns_), left,
                    std::span(right).subspan(matrix * rank * columns_, rank * columns_), rank,
                    factors.scale);
      });
}

// DoRA: each output gets the length that was trained for it.
void TensorMaker::scale_outputs(const Whole& whole, Rows rows, Workspace& work) const {
  if (whole.magnitude.empty()) {
    return;
  }
  for (std::uint64_t i = 0; i < rows.count; ++i) {
    const std::span<float> row = std::span(work.values).subspan(i * columns_, columns_);
    if (!whole.column_scale.empty()) {
      std::transform(row.begin(), row.end(), whole.column_scale.begin(), row.begin(),
                     std::multiplies<>());
      continue;
    }
    Lanes squares{};
    kernels().squares_f32(squares.data(), row.data(), row.size());
    const float scale =
        whole.magnitude[rows.first + i] / static_cast<float>(std::sqrt(fold(squares)));
    std::transform(row.begin(), row.end(), row.begin(), [&](float value) { return value * scale; });
  }
}

bool TensorMaker::equals_base(Rows rows, Workspace& work) const {
  if (tensor_.before->info->shape != tensor_.info.shape) {
    return false;
  }
  read_base_values(*tensor_.before, rows.first * columns_, rows.count * columns_, work.values);
  work.before.resize(work.out.size());
  encode_values(tensor_.info.dtype, work.values, work.before);
  return work.before == work.out;
}

Error TensorMaker::not_finite(const Workspace& work) const {
  const std::string where = strf("tensor {}", tensor_.info.name);
  if (!has_finite_values(tensor_.source)) {
    return {ErrorCode::kModel, "the base model has NaN or infinite values", where,
            "download it again, or use another copy"};
  }
  if (all_finite(DType::kF32, as_bytes_view(std::span<const float>(work.values)))) {
    return {ErrorCode::kModel,
            strf("the merged values overflow {}", dtype_name(tensor_.info.dtype)), where,
            "use --dtype bf16 or --dtype fp32"};
  }
  return {ErrorCode::kModel, "the adapter produces NaN or infinite values", where,
          "use an earlier version of the adapter"};
}

}  // namespace yeto::adapter
