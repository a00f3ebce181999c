// SPDX-License-Identifier: Apache-2.0
// The constants are those of NumPy's SeedSequence and of O'Neill's PCG64.
#include "yeto/data/tokens/numpy_permutation.h"

#include <array>
#include <bit>
#include <numeric>
#include <utility>

namespace yeto::data {
namespace {

struct SeedHash {
  std::uint32_t state = 0;
  std::uint32_t multiplier = 0;

  std::uint32_t operator()(std::uint32_t value) {
    value ^= state;
    state *= multiplier;
    value *= state;
    return value ^ (value >> 16);
  }
};

std::array<std::uint64_t, 4> expanded_seed(std::uint64_t seed) {
  SeedHash input{0x43b0d7e5, 0x931e8875};
  std::array pool{input(static_cast<std::uint32_t>(seed)),
                  input(static_cast<std::uint32_t>(seed >> 32)), input(0), input(0)};
  for (const std::uint32_t& from : pool) {
    for (std::uint32_t& to : pool) {
      if (&from != &to) {
        to = 0xca01f9dd * to - 0x4973f715 * input(from);
        to ^= to >> 16;
      }
    }
  }
  SeedHash output{0x8b51f9dd, 0x58f38ded};
  std::array<std::uint64_t, 4> words{};
  for (std::size_t half = 0; half < 2 * words.size(); ++half) {
    words[half / 2] |= std::uint64_t{output(pool[half % pool.size()])} << (32 * (half % 2));
  }
  return words;
}

class Pcg64 {
 public:
  explicit Pcg64(const std::array<std::uint64_t, 4>& seed)
      : increment_(wide(seed[2], seed[3]) << 1 | 1), state_(increment_ + wide(seed[0], seed[1])) {
    advance();
  }

  // The low half of each 64-bit number, and then its high half.
  std::uint32_t next_half() {
    has_high_half_ = !has_high_half_;
    if (has_high_half_) {
      advance();
    }
    const auto folded = static_cast<std::uint64_t>(state_ ^ (state_ >> 64));
    const std::uint64_t number = std::rotr(folded, static_cast<int>(state_ >> 122));
    return static_cast<std::uint32_t>(has_high_half_ ? number : number >> 32);
  }

 private:
  __extension__ using State = unsigned __int128;
  static State wide(std::uint64_t high, std::uint64_t low) { return State{high} << 64 | low; }
  void advance() { state_ = state_ * wide(2549297995355413924, 4865540595714422341) + increment_; }

  State increment_;
  State state_;
  bool has_high_half_ = false;
};

}  // namespace

std::vector<std::uint32_t> numpy_permutation(std::uint64_t seed, std::uint32_t count) {
  std::vector<std::uint32_t> order(count);
  std::iota(order.begin(), order.end(), 0);
  Pcg64 generator(expanded_seed(seed));
  for (std::uint64_t left = count; left > 1; --left) {
    std::uint64_t pick = left;
    while (pick >= left) {
      pick = generator.next_half() & (std::bit_ceil(left) - 1);
    }
    std::swap(order[left - 1], order[pick]);
  }
  return order;
}

}  // namespace yeto::data
