// SPDX-License-Identifier: Apache-2.0
// Which rows are held out for validation. Membership depends on the row alone (its digest) and a
// seed: rows that are added later never move old ones, and equal rows are always on one side.
#pragma once

#include <cstdint>
#include <map>
#include <vector>

#include "yeto/base/digest.h"

namespace yeto::data {

// A row's place on the scale 0 … 2^64 that decides who is held out.
std::uint64_t held_out_key(const Sha256& row_digest, std::uint64_t seed);

// --val-fraction: keys below fraction · 2^64. `fraction` in [0, 1].
bool held_out_by_fraction(std::uint64_t key, double fraction);

// --val-rows: the rows with the smallest keys. Rows that equal the last one of them are held out
// too. Memory grows with `wanted`, not with the rows seen.
class SmallestKeys {
 public:
  explicit SmallestKeys(std::uint64_t wanted) : wanted_(wanted) {}
  void add(std::uint64_t key, std::uint64_t row);
  // Their numbers, ascending.
  std::vector<std::uint64_t> rows() const;

 private:
  std::uint64_t wanted_;
  std::uint64_t kept_ = 0;
  std::map<std::uint64_t, std::vector<std::uint64_t>> rows_of_;
};

// The rows, ascending, of the first or last `count` examples after the shuffle of the datasets
// library. Example i, such as a pair, ends before row `ends[i]`. Equal ones may fall on both sides.
std::vector<std::uint64_t> shuffled_split(const std::vector<std::uint64_t>& ends,
                                          std::uint64_t seed, std::uint64_t count, bool takes_last);

}  // namespace yeto::data
