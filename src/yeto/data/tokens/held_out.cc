// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/tokens/held_out.h"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <iterator>

#include "yeto/data/tokens/numpy_permutation.h"

namespace yeto::data {

std::uint64_t held_out_key(const Sha256& row_digest, std::uint64_t seed) {
  Bytes message;
  ByteWriter out(message);
  out.raw(as_bytes_view("yeto-val-1"));
  out.number(seed);
  out.raw(row_digest);
  const Sha256 digest = sha256(message);
  std::uint64_t key = 0;
  std::memcpy(&key, digest.data(), sizeof key);
  return key;
}

bool held_out_by_fraction(std::uint64_t key, double fraction) {
  // Exact: the product is a power of two times a double, and below 1 it fits.
  return fraction >= 1.0 || key < static_cast<std::uint64_t>(std::ldexp(fraction, 64));
}

void SmallestKeys::add(std::uint64_t key, std::uint64_t row) {
  if (wanted_ == 0 || (kept_ >= wanted_ && key > rows_of_.rbegin()->first)) {
    return;
  }
  rows_of_[key].push_back(row);
  ++kept_;
  // The rows of the largest key go together, once there are enough without them.
  while (kept_ - rows_of_.rbegin()->second.size() >= wanted_) {
    kept_ -= rows_of_.rbegin()->second.size();
    rows_of_.erase(std::prev(rows_of_.end()));
  }
}

std::vector<std::uint64_t> SmallestKeys::rows() const {
  std::vector<std::uint64_t> out;
  for (const auto& [key, rows] : rows_of_) {
    out.insert(out.end(), rows.begin(), rows.end());
  }
  std::sort(out.begin(), out.end());
  return out;
}

std::vector<std::uint64_t> shuffled_split(const std::vector<std::uint64_t>& ends,
                                          std::uint64_t seed, std::uint64_t count,
                                          bool takes_last) {
  std::vector<std::uint32_t> chosen =
      numpy_permutation(seed, static_cast<std::uint32_t>(ends.size()));
  if (takes_last) {
    std::ranges::reverse(chosen);
  }
  chosen.resize(std::min<std::uint64_t>(count, chosen.size()));
  std::vector<std::uint64_t> out;
  for (const std::uint32_t example : chosen) {
    for (std::uint64_t row = example == 0 ? 0 : ends[example - 1]; row < ends[example]; ++row) {
      out.push_back(row);
    }
  }
  std::ranges::sort(out);
  return out;
}

}  // namespace yeto::data
