// SPDX-License-Identifier: Apache-2.0
// SampleOrder: which sample stands at a position of an epoch. Without weights one permutation of
// all samples, a source as often as it is repeated; with weights the draws of Mixing, each source
// in its own order and its own epochs. Not thread-safe.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/plan/mixing.h"
#include "yeto/data/plan/order.h"
#include "yeto/data/plan/samples.h"

namespace yeto::data {

struct OrderOptions {
  std::uint64_t seed = 0;
  // Per source: its share of the samples drawn (at most 6 decimals); empty: every sample of every
  // source is visited once per epoch, or `repeats` times.
  std::vector<double> weights = {};
  std::vector<std::uint32_t> repeats = {};
  std::uint64_t epoch_rows = 0;  // with weights: draws of an epoch; 0: as many as there are samples
};

class SampleOrder {
 public:
  // kRange, kData for weights and repeats that do not fit the sources.
  static Result<SampleOrder> make(std::shared_ptr<const Samples> samples,
                                  const OrderOptions& options);
  // Positions of an epoch.
  std::uint64_t rows() const { return rows_; }
  std::uint64_t seed() const { return seed_; }
  // The sample at each position.
  std::vector<std::uint32_t> of_epoch(std::uint64_t epoch);

 private:
  SampleOrder(std::shared_ptr<const Samples> samples, std::uint64_t seed)
      : samples_(std::move(samples)), seed_(seed) {}
  struct Source {
    std::uint64_t begin = 0;  // of its samples
    std::uint64_t count = 0;
    std::uint64_t block = 0;  // of its visits among those of an epoch, without weights
  };
  const Permutation& permutation(std::uint64_t count, std::uint32_t source, std::uint64_t epoch);
  std::uint32_t sample_of(std::uint64_t visit) const;

  std::shared_ptr<const Samples> samples_;
  std::uint64_t seed_;
  std::uint64_t rows_ = 0;
  bool is_plain_ = true;  // visit i is sample i
  std::vector<Source> sources_;
  std::optional<Mixing> mixing_;
  struct Kept {
    std::uint64_t epoch = 0;
    std::optional<Permutation> permutation;
  };
  std::vector<Kept> kept_;  // by source
};

}  // namespace yeto::data
