// SPDX-License-Identifier: Apache-2.0
// Plan: the exact list of bins that an island trains, a function of (samples, seed, positions). A
// bin is one sequence of at most seq_len tokens that holds one or more whole samples. Only a pair
// that is alone in its bin may be longer.
//
//   auto plan = Plan::make(samples, options);          // or with a source of leased positions
//   while (more) {
//     bins = plan->next(8);                            // empty: nothing is left
//     …one optimizer step on materialise(samples, bin)…
//     positions = plan->done(8);                       // for Boundary::step, with leases
//     state = plan->state();                           // the cursor, at any time
//   }
//
// next() may run ahead of done(): what was given out and is not done is part of the cursor. Not
// thread-safe; bins may be materialised by any thread.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <vector>

#include "yeto/base/bytes.h"
#include "yeto/base/result.h"
#include "yeto/data/plan/samples.h"

namespace yeto::data {

// Positions first, first + stride, … (`count` of them) of the sample order of an epoch.
struct Positions {
  std::uint64_t epoch = 0;
  std::uint64_t first = 0;
  std::uint64_t count = 0;  // 0: nothing is left for now
  std::uint64_t stride = 1;
  bool operator==(const Positions&) const = default;
};

// At most `most` of the `rows` positions of an epoch, as Boundary::request_rows.
using NextPositions = std::function<Result<Positions>(std::uint64_t rows, std::uint64_t most)>;

struct PlanOptions {
  std::uint64_t seed = 0;
  bool packing = true;
  std::uint32_t lookahead = 64;  // bins that are filled at a time, 1 … 1024
  std::uint32_t batch = 1;       // without packing: bins of a step, which get similar lengths
  // Per source: its share of the samples drawn (at most 6 decimals); empty: every sample of every
  // source is visited once per epoch, or `repeats` times.
  std::vector<double> weights;
  std::vector<std::uint32_t> repeats;
  std::uint64_t epoch_rows = 0;  // with weights: draws of an epoch; 0: as many as there are samples
  // The positions of this island where nobody leases them: i with i mod seats = seat.
  std::uint32_t seat = 0;
  std::uint32_t seats = 1;
  double epochs = 1;  // 0: without end. A fraction is that share of the last epoch's positions.
  // If not 0, bins are filled only up to so many tokens, and a longer sample gets a bin of its own.
  // Without packing a bin then holds samples of similar lengths, and their padding counts too.
  std::uint32_t bin_tokens = 0;
};

// A place in a bin.
struct Piece {
  std::uint64_t position = 0;  // in the order of the epoch
  std::uint32_t epoch = 0;
  std::uint32_t sample = 0;  // index into Samples::all()
  bool operator==(const Piece&) const = default;
};

struct Bin {
  std::vector<Piece> pieces;
  std::uint32_t tokens = 0;
  std::uint32_t targets = 0;
  double weight_sum = 0.0;
  bool operator==(const Bin&) const = default;
};

// One epoch, or what has been planned so far.
struct PlanStatistics {
  std::uint64_t bins = 0;
  std::uint64_t samples = 0;
  std::uint64_t tokens = 0;
  std::uint64_t targets = 0;
  double fill = 0.0;              // tokens / (bins · seq_len)
  double padding_share = 0.0;     // of the tokens a device sees, with steps of `batch` bins
  std::uint32_t samples_min = 0;  // in a bin
  std::uint32_t samples_median = 0;
  std::uint32_t samples_max = 0;
  std::uint64_t bins_least = 0;  // ceil(tokens / seq_len): no packing needs fewer
};

// What has been trained, over all processes that continued from a cursor.
struct Progress {
  std::uint64_t steps = 0;
  std::uint64_t bins = 0;
  std::uint64_t tokens = 0;
  std::uint64_t targets = 0;
  bool operator==(const Progress&) const = default;
};

class Plan {
 public:
  // Without `leases` the positions are those of options.seat. kRange for options that cannot be.
  static Result<std::unique_ptr<Plan>> make(std::shared_ptr<const Samples> samples,
                                            PlanOptions options, NextPositions leases = {});
  ~Plan();
  Plan(const Plan&) = delete;
  Plan& operator=(const Plan&) = delete;

  const Samples& samples() const;
  // Positions of an epoch, over all islands.
  std::uint64_t rows() const;
  // The next bins, at most `most`; fewer only at the end of all positions. With leases the syncer
  // may have more after an end, when another island has lost rows: it is over when next() gives
  // nothing and every bin is done. Errors of `leases`.
  Result<std::vector<Bin>> next(std::size_t most);
  // A step on the `bins` oldest bins that are not done has ended; `skipped`: without a change of
  // the parameters, so its tokens do not count. Gives the positions of these bins, ascending and
  // joined. kUsage if next() has not given that many.
  Result<std::vector<Positions>> done(std::size_t bins, bool skipped = false);
  const Progress& progress() const;

  // The cursor: a plan with the same samples and options that restores it continues with the same
  // bins, those given but not done first. Call restore() before next(). `with_positions` false:
  // only the progress, for an island whose positions are leased anew. kData for other bytes,
  // kConflict for a cursor of other samples or options.
  Bytes state() const;
  Status restore(ByteView state, bool with_positions = true);

  // What one whole epoch gives if a single island trains it.
  PlanStatistics survey(std::uint64_t epoch = 0) const;

 private:
  class Impl;
  explicit Plan(std::unique_ptr<Impl> impl);
  std::unique_ptr<Impl> impl_;
};

// The arrays of a bin. The weight of a token is that of its prediction from the tokens before it;
// the first token of each sample has weight 0.
struct BinArrays {
  std::span<std::int32_t> ids;           // bin.tokens
  std::span<float> weights;              // bin.tokens
  std::span<std::int32_t> position_ids;  // bin.tokens; from 0 in every sample
  std::span<std::int32_t> cu_seqlens;    // where each of the samples' sequences begins, and the end
};
void materialise(const Samples& samples, const Bin& bin, const BinArrays& out);
// Several bins as rows of `width` places, at least as many as the longest has tokens: ids, weights
// and position_ids have bins · width places, 0 after a bin's end; cu_seqlens is not written.
void materialise_padded(const Samples& samples, std::span<const Bin* const> bins,
                        std::uint32_t width, const BinArrays& out);

}  // namespace yeto::data
