// SPDX-License-Identifier: Apache-2.0
// Two ways to give a row its tokens without a text worker. Each gets the rows in reading order, and
// is not thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <tuple>
#include <utility>

#include "yeto/data/build/frames.h"
#include "yeto/data/rows/row.h"
#include "yeto/data/tokens/cache_reader.h"

namespace yeto::data {

// What a text worker would read for the row.
std::size_t worker_bytes(const NormalRow& row);

// The rows of a cache of whole conversations that --overlong parts leaves as they are. They come
// without the notes of rules, which only the cache's META has.
class UnsplitRows {
 public:
  UnsplitRows(std::shared_ptr<const TokenCache> whole, std::uint32_t seq_len)
      : whole_(std::move(whole)), seq_len_(seq_len) {}

  // Nothing for a conversation that is too long, or a row that the cache lacks.
  std::optional<EncodedRow> find(const NormalRow& row);

 private:
  const std::shared_ptr<const TokenCache> whole_;
  const std::uint32_t seq_len_;
  std::uint64_t next_ = 0;           // The cache's rows before it have been passed.
  std::uint64_t tokens_mapped_ = 0;  // Those read since the cache's pages were released.
};

// For estimates: a sample of the rows, stratified by source and size. A row outside it gets the
// tokens of the latest sampled row of its stratum (hot-deck imputation), so all that counts rows or
// tokens works as on exact data. The sample grows with the logarithm of a source's size.
class RowSample {
 public:
  // The beginning of each source is tokenized in full.
  static constexpr std::uint64_t kExactBytes = 4 << 20;

  using Stratum = std::tuple<std::uint32_t, RowKind, bool, int>;  // Source, kind, images and size.
  struct Draw {
    Stratum stratum{};
    bool is_sampled = true;
  };
  // Decides whether the row is tokenized. It must still have its `json`.
  Draw draw(const NormalRow& row);

  // Later, in the same order, each row goes to one of these two.
  void keep(const Stratum& stratum, const RowPlace& place, const EncodedRow& tokens);
  EncodedRow impute(const Stratum& stratum);

  std::uint64_t imputed() const { return imputed_; }

 private:
  std::uint32_t source_ = 0;
  std::uint64_t source_bytes_ = 0;
  std::uint64_t largest_ = 0;                      // The bytes of a sampled row of this source.
  std::map<Stratum, std::uint64_t> passed_bytes_;  // Since the stratum's latest sampled row.
  std::map<Stratum, std::pair<std::string, EncodedRow>> latest_;  // With that row's place.
  std::uint64_t imputed_ = 0;
};

}  // namespace yeto::data
