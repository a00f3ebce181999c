// SPDX-License-Identifier: Apache-2.0
// Plan says which example stands at each position of each epoch, whichever island asks and whatever
// it has asked before. So a batch is a range of positions, and a run's place in the data is a set
// of them. A bin is one sequence that holds one or more whole examples.
// Not thread-safe; bins may be materialised by any thread.
#pragma once

#include <cstdint>
#include <deque>
#include <memory>
#include <span>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/plan/arrange.h"
#include "yeto/data/plan/sample_order.h"
#include "yeto/data/plan/samples.h"

namespace yeto::data {

struct Bin {
  std::vector<Piece> pieces;
  std::uint32_t tokens = 0;
  std::uint32_t targets = 0;
  double weight_sum = 0.0;
  bool operator==(const Bin&) const = default;
};

class Plan {
 public:
  // The examples of each `batch` consecutive positions have similar lengths. The errors are those
  // of SampleOrder::make.
  static Result<Plan> make(const std::shared_ptr<const Samples>& samples,
                           const OrderOptions& options, std::uint32_t batch = 1);

  // The positions of an epoch.
  std::uint64_t rows() const { return order_.rows(); }
  // The example at a position, which counts through all epochs.
  Bin at(std::uint64_t position);
  // These two are of the first epoch. `packed` fills sequences of seq_len tokens by best_fit().
  std::uint64_t tokens();
  std::vector<Bin> packed(std::uint32_t lookahead);

 private:
  struct Epoch {
    std::uint32_t number = 0;
    ItemList items;
  };

  Plan(std::shared_ptr<const Samples> samples, SampleOrder order, std::uint32_t batch);
  ItemList shuffled(std::uint32_t epoch);
  const ItemList& arranged(std::uint32_t epoch);

  std::shared_ptr<const Samples> samples_;
  SampleOrder order_;
  std::uint32_t batch_;
  std::deque<Epoch> recent_;
};

// How an island divides the examples of a step for its devices.
struct SequenceLayout {
  std::uint32_t capacity = 1;  // Tokens. A longer example gets a sequence of its own.
  bool packing = true;         // Otherwise examples are padded to the longest of their group.
  std::uint32_t multiple = 1;  // Of packed sequences, so that all devices get equally many.
};

// The same examples in other sequences, the longest first. Packed ones get similar lengths.
std::vector<Bin> regroup(const Samples& samples, std::span<const Piece> pieces,
                         const SequenceLayout& layout);

// The arrays of a bin. The weight of a token is that of its prediction from the tokens before it;
// the first token of each sample has weight 0.
struct BinArrays {
  std::span<std::int32_t> ids;           // bin.tokens
  std::span<float> weights;              // bin.tokens
  std::span<std::int32_t> position_ids;  // bin.tokens; from 0 in every sample
  std::span<std::int32_t> cu_seqlens;    // where each of the samples' sequences begins, and the end
};
void materialise(const Samples& samples, const Bin& bin, const BinArrays& out);

}  // namespace yeto::data
