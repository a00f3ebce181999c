// SPDX-License-Identifier: Apache-2.0
// Streams of bits, lowest bit first, with Rice and Elias gamma codes. Internal to this module.
#pragma once

#include <bit>
#include <cstdint>
#include <cstring>
#include <utility>

#include "yeto/base/bytes.h"

namespace yeto::rl {

constexpr std::uint64_t low_bits(std::uint64_t value, std::uint64_t count) {
  return value & ((std::uint64_t{1} << count) - 1);
}

class BitWriter {
 public:
  // `value` has at most `count` bits, and `count` is at most 56.
  void bits(std::uint64_t value, std::uint64_t count) {
    if (size_ + sizeof(pending_) > out_.size()) {
      out_.resize(2 * size_ + 4096);
    }
    pending_ |= value << used_;
    used_ += count;
    std::memcpy(out_.data() + size_, &pending_, sizeof(pending_));
    size_ += used_ / 8;
    pending_ >>= used_ / 8 * 8;
    used_ %= 8;
  }
  // `value >> order` zeros, a one, and the `order` (at most 24) low bits of `value`.
  void rice(std::uint64_t value, std::uint64_t order) {
    std::uint64_t zeros = value >> order;
    for (; zeros > 24; zeros -= 24) {
      bits(0, 24);
    }
    bits((low_bits(value, order) << 1U | 1U) << zeros, zeros + 1 + order);
  }
  // For 1 <= value < 2^25: as many zeros as there are bits below its highest, a one, those bits.
  void gamma(std::uint64_t value) {
    const auto width = static_cast<std::uint64_t>(63 - std::countl_zero(value));
    bits((low_bits(value, width) << 1U | 1U) << width, 2 * width + 1);
  }
  Bytes finish() && {
    out_.resize(size_ + (used_ + 7) / 8);
    return std::move(out_);
  }

 private:
  Bytes out_;
  std::size_t size_ = 0;  // The whole bytes of out_.
  std::uint64_t pending_ = 0;
  std::uint64_t used_ = 0;  // The bits of pending_.
};

// Past the end it reads zeros, and `at_end` is false from then on.
class BitReader {
 public:
  explicit BitReader(ByteView bytes) : bytes_(bytes) {}

  std::uint64_t bits(std::uint64_t count) {
    const std::uint64_t value = low_bits(peek(), count);
    at_ += count;
    return value;
  }
  std::uint64_t rice(std::uint64_t order) {
    const std::uint64_t word = peek();
    if (const auto zeros = static_cast<std::uint64_t>(std::countr_zero(word)); zeros < 24) {
      at_ += zeros + 1 + order;
      return zeros << order | low_bits(word >> (zeros + 1), order);
    }
    const std::uint64_t high = unary();
    return high << order | bits(order);
  }
  // A code that is too long gives a value of at least 2^32.
  std::uint64_t gamma() {
    const std::uint64_t width = std::min<std::uint64_t>(unary(), 32);
    return std::uint64_t{1} << width | bits(width);
  }
  bool at_end() const { return (at_ + 7) / 8 == bytes_.size(); }

 private:
  // The next 56 bits.
  std::uint64_t peek() const {
    std::uint64_t word = 0;
    const std::size_t first = at_ / 8;
    if (first + sizeof(word) <= bytes_.size()) {
      std::memcpy(&word, bytes_.data() + first, sizeof(word));
    } else if (first < bytes_.size()) {
      std::memcpy(&word, bytes_.data() + first, bytes_.size() - first);
    }
    return low_bits(word >> (at_ % 8), 56);
  }
  std::uint64_t unary() {
    const std::uint64_t begin = at_;
    std::uint64_t word = peek();
    while (word == 0 && at_ / 8 < bytes_.size()) {
      at_ += 56;
      word = peek();
    }
    at_ += static_cast<std::uint64_t>(std::countr_zero(word)) + 1;
    return at_ - begin - 1;
  }

  ByteView bytes_;
  std::uint64_t at_ = 0;
};

}  // namespace yeto::rl
