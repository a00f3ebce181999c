// SPDX-License-Identifier: Apache-2.0
// Makes one merged tensor piece by piece: some rows in f32, then one rounding. Memory behind the
// base's files, and what a tensor needs as a whole, is given back as soon as it is used.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <mutex>
#include <vector>

#include "yeto/adapter/merge_plan.h"
#include "yeto/adapter/rounding.h"
#include "yeto/base/bytes.h"
#include "yeto/base/result.h"

namespace yeto::adapter {

// What one thread works with.
struct Workspace {
  std::vector<float> values;  // the rows
  std::vector<float> base;    // The same rows before training, as far as they existed.
  Rounder rounder;
  Bytes out;
  Bytes before;
  const weights::TensorRef* given = nullptr;  // whose bytes were given out as they are, and which
  ByteView given_bytes;
};

// Thread-safe.
class TensorMaker {
 public:
  // The references must outlive the maker. `changed` becomes true once a value is not the base's.
  TensorMaker(const MergedTensor& tensor, Rounding rounding, std::atomic<bool>& changed);

  std::size_t pieces() const { return pieces_; }
  // Of every piece but the last.
  std::uint64_t piece_bytes() const { return piece_rows_ * row_bytes_; }
  // The bytes of a piece, until the next call with the same workspace. Each piece is made once.
  // kModel, with the tensor, for values that are not finite.
  Result<ByteView> make(std::size_t piece, Workspace& work);
  // Call it after all pieces are made. The order in which they were made has no effect.
  RoundingSums rounding_sums() const;

 private:
  struct Rows {
    std::uint64_t first = 0;
    std::uint64_t count = 0;
  };
  struct Whole;  // what all pieces need: factors, norms of columns, scales of blocks

  // Of one expert, if the tensor has several.
  std::uint64_t matrix_rows() const { return tensor_.info.shape.end()[-2]; }
  std::uint64_t nf4_part_values() const { return rows_ * columns_ / tensor_.nf4_parts; }
  Rows rows_of(std::size_t piece) const;
  Result<ByteView> give_source(Rows rows, Workspace& work) const;
  void prepare();
  void prepare_nf4(Whole& whole) const;
  void prepare_columns(Whole& whole) const;
  void load(const Whole& whole, Rows rows, Workspace& work) const;
  void load_base(Rows rows, Workspace& work) const;
  bool encode(std::size_t piece, Workspace& work);
  void add_change(const Change& change, const std::vector<float>& right, Rows rows,
                  Workspace& work) const;
  void scale_outputs(const Whole& whole, Rows rows, Workspace& work) const;
  bool equals_base(Rows rows, Workspace& work) const;
  Error not_finite(const Workspace& work) const;

  const MergedTensor& tensor_;
  const Rounding rounding_;
  std::vector<RoundingSums> piece_sums_;
  std::atomic<bool>& changed_;
  const bool as_is_;  // the source's own bytes; they count as rows of one byte
  std::uint64_t rows_ = 0;
  std::uint64_t columns_ = 1;
  std::uint64_t row_bytes_ = 1;  // of the result
  std::uint64_t piece_rows_ = 1;
  std::size_t pieces_ = 0;
  std::once_flag prepared_;
  std::shared_ptr<const Whole> whole_;
  std::atomic<std::size_t> pieces_left_ = 0;
};

}  // namespace yeto::adapter
