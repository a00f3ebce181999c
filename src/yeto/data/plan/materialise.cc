// SPDX-License-Identifier: Apache-2.0
// The arrays of a bin.
#include <algorithm>
#include <numeric>

#include "yeto/data/plan/plan.h"

namespace yeto::data {
namespace {

void put_weights(std::span<const Span> spans, const Sample& sample, std::span<float> out) {
  std::fill(out.begin(), out.end(), 0.0F);
  for (const Span& span : spans) {
    const std::uint32_t from = std::max<std::uint32_t>(span.begin, sample.first + 1);
    const std::uint32_t to = std::min<std::uint32_t>(span.end, sample.first + sample.tokens);
    if (from < to) {
      std::fill_n(out.begin() + (from - sample.first), to - from, span.weight);
    }
  }
}

}  // namespace

void materialise(const Samples& samples, const Bin& bin, const BinArrays& out) {
  YETO_CHECK(out.ids.size() == bin.tokens && out.weights.size() == bin.tokens &&
                 out.position_ids.size() == bin.tokens &&
                 out.cu_seqlens.size() == bin.pieces.size() * samples.sequences_per_sample() + 1,
             "arrays of another bin");
  const TokenCache& cache = samples.cache();
  std::uint32_t at = 0;
  std::size_t piece = 0;
  for (const Piece& it : bin.pieces) {
    for (const Sample& sample : samples.sequences(it.sample)) {
      const RowEntry& row = cache.rows()[sample.row];
      out.cu_seqlens[piece++] = static_cast<std::int32_t>(at);
      cache.copy_ids(row, sample.first, out.ids.subspan(at, sample.tokens));
      if (sample.begin_kept != 0) {
        cache.copy_ids(row, 0, out.ids.subspan(at, 1));
      }
      put_weights(cache.spans(row), sample, out.weights.subspan(at, sample.tokens));
      const std::span positions = out.position_ids.subspan(at, sample.tokens);
      std::iota(positions.begin(), positions.end(), 0);
      at += sample.tokens;
    }
  }
  out.cu_seqlens[piece] = static_cast<std::int32_t>(at);
}

}  // namespace yeto::data
