// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/plan/mixing.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <utility>

#include "yeto/base/format.h"

namespace yeto::data {
namespace {

constexpr double kDecimals = 1e6;
// With at most 1024 sources no product below reaches 2^64.
constexpr std::uint64_t kTotalMost = std::uint64_t{1} << 26;
constexpr std::uint64_t kStride = 4096;

}  // namespace

Result<Mixing> Mixing::make(std::span<const double> weights) {
  if (weights.empty() || weights.size() > kSourcesMost) {
    return fail(ErrorCode::kRange, strf("{} sources have weights; 1 to {} are supported",
                                        weights.size(), kSourcesMost));
  }
  std::vector<std::uint64_t> shares;
  std::uint64_t divisor = 0;
  for (const double weight : weights) {
    const double scaled = std::round(weight * kDecimals);
    if (!(weight > 0.0 && weight <= kDecimals) ||
        std::abs(weight * kDecimals - scaled) > 1e-3 * std::max(1.0, weight)) {
      return fail(
          ErrorCode::kRange, strf("the source weight {} is invalid", weight), "--data …#weight=",
          "a weight must be greater than 0, at most 1,000,000, and have at most 6 decimals");
    }
    shares.push_back(static_cast<std::uint64_t>(scaled));
    divisor = std::gcd(divisor, shares.back());
  }
  std::uint64_t total = 0;
  for (std::uint64_t& share : shares) {
    share /= divisor;
    total += share;
  }
  if (total > kTotalMost) {
    return fail(ErrorCode::kRange, "the source weights have too many digits",
                strf("the mixture would repeat only after {} samples", total),
                "use fewer decimals, such as 0.7, 0.2 and 0.1");
  }
  return Mixing(std::move(shares));
}

Mixing::Mixing(std::vector<std::uint64_t> shares)
    : shares_(std::move(shares)),
      total_(std::accumulate(shares_.begin(), shares_.end(), std::uint64_t{0})),
      drawn_(shares_.size(), 0) {}

// With shares x and c = 1/(2k−2): among the sources with x·(n+1) − drawn ≥ c the one with the
// smallest (drawn + 1 − c)/x; the first named of equals. All multiplied by total · (2k−2).
std::uint32_t Mixing::take_next() {
  const std::uint64_t scale = std::max<std::uint64_t>(1, 2 * shares_.size() - 2);
  std::size_t best = shares_.size();
  std::uint64_t best_due = 0;
  for (std::size_t s = 0; s < shares_.size(); ++s) {
    if (shares_[s] * (next_ + 1) * scale < (drawn_[s] * scale + 1) * total_) {
      continue;
    }
    const std::uint64_t due = (drawn_[s] + 1) * scale - 1;
    if (best == shares_.size() || due * shares_[best] < best_due * shares_[s]) {
      best = s;
      best_due = due;
    }
  }
  YETO_CHECK(best < shares_.size(), "no source is due");
  ++drawn_[best];
  ++next_;
  return static_cast<std::uint32_t>(best);
}

Mixing::Draw Mixing::draw(std::uint64_t number) {
  const std::uint64_t period = number / total_;
  const std::uint64_t at = number % total_;
  const std::size_t sources = shares_.size();
  const std::uint64_t mark = std::min<std::uint64_t>(at / kStride, marks_.size() / sources);
  if (at < next_ || mark * kStride > next_) {
    next_ = mark * kStride;
    drawn_.assign(sources, 0);
    if (mark > 0) {
      std::copy_n(marks_.begin() + static_cast<std::ptrdiff_t>((mark - 1) * sources), sources,
                  drawn_.begin());
    }
  }
  for (;;) {
    const std::uint32_t source = take_next();
    if (next_ % kStride == 0 && next_ / kStride > marks_.size() / sources) {
      marks_.insert(marks_.end(), drawn_.begin(), drawn_.end());
    }
    if (next_ == at + 1) {
      return {source, period * shares_[source] + drawn_[source] - 1};
    }
  }
}

}  // namespace yeto::data
