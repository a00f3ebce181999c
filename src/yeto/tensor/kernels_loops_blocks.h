// SPDX-License-Identifier: Apache-2.0
// Images of a quantized codec, Q4 or Q2. See kernels_loops.h.
#pragma once

#include "yeto/tensor/kernels_loops_q2.h"

namespace yeto {
namespace {

// Calls `whole(first)` for each whole block and `rest(first, count)` for what is left.
template <class Whole, class Rest>
YETO_INLINE void each_block(std::size_t count, Whole&& whole, Rest&& rest) {
  std::size_t first = 0;
  for (; first + kBlock <= count; first += kBlock) {
    whole(first);
  }
  if (first < count) {
    rest(first, count - first);
  }
}

// The block of a whole image that begins at value `first`.
template <class Codec>
YETO_INLINE std::size_t block_at(std::size_t first) {
  return first / kBlock * Codec::kBytes;
}

template <class Codec>
void encode_blocks(const float* x, std::uint8_t* image, std::size_t count) {
  each_block(
      count, [=](std::size_t first) { Codec::encode(x + first, image + block_at<Codec>(first)); },
      [=](std::size_t first, std::size_t n) {
        float block[kBlock] = {};
        __builtin_memcpy(block, x + first, n * sizeof(float));
        Codec::encode(block, image + block_at<Codec>(first));
      });
}

template <class Codec>
void decode_blocks(const std::uint8_t* image, float* out, std::size_t count) {
  each_block(
      count, [=](std::size_t first) { Codec::decode(image + block_at<Codec>(first), out + first); },
      [=](std::size_t first, std::size_t n) {
        float block[kBlock];
        Codec::decode(image + block_at<Codec>(first), block);
        __builtin_memcpy(out + first, block, n * sizeof(float));
      });
}

template <class Codec>
YETO_INLINE void feedback_block(const float* x, float* residual, std::uint8_t* image,
                                std::size_t count) {
  float wanted[kBlock] = {};
  float sent[kBlock];
  for (std::size_t i = 0; i < count; ++i) {
    wanted[i] = x[i] + residual[i];
  }
  Codec::encode(wanted, image);
  Codec::decode(image, sent);
  for (std::size_t i = 0; i < count; ++i) {
    residual[i] = wanted[i] - sent[i];
  }
}

template <class Codec>
void encode_feedback(const float* x, float* residual, std::uint8_t* image, std::size_t count) {
  each_block(
      count,
      [=](std::size_t first) {
        feedback_block<Codec>(x + first, residual + first, image + block_at<Codec>(first), kBlock);
      },
      [=](std::size_t first, std::size_t n) {
        feedback_block<Codec>(x + first, residual + first, image + block_at<Codec>(first), n);
      });
}

// after = bf16(before + dec(image)); 0 if all is finite.
template <class Codec>
YETO_INLINE std::uint32_t apply_block(const std::uint8_t* image, const std::uint16_t* before,
                                      std::uint16_t* after, std::size_t count) {
  float change[kBlock];
  std::uint16_t next[kBlock];
  Codec::decode(image, change);
  std::uint16_t bad = 0;
  for (std::size_t i = 0; i < count; ++i) {
    next[i] = bf16_from_f32(f32_from_bf16(before[i]) + change[i]);
    bad = static_cast<std::uint16_t>(bad | not_finite(next[i]));
  }
  __builtin_memcpy(after, next, count * sizeof(std::uint16_t));
  return bad;
}

template <class Codec>
bool apply_blocks(const std::uint8_t* image, const std::uint16_t* before, std::uint16_t* after,
                  std::size_t count) {
  std::uint32_t bad = 0;
  each_block(
      count,
      [=, &bad](std::size_t first) {
        bad |= apply_block<Codec>(image + block_at<Codec>(first), before + first, after + first,
                                  kBlock);
      },
      [=, &bad](std::size_t first, std::size_t n) {
        bad |= apply_block<Codec>(image + block_at<Codec>(first), before + first, after + first, n);
      });
  return bad == 0;
}

template <class Codec>
YETO_INLINE std::uint32_t change_block(const float* x, const std::uint16_t* before,
                                       std::uint16_t* after, std::uint8_t* image,
                                       std::size_t count) {
  float change[kBlock] = {};
  for (std::size_t i = 0; i < count; ++i) {
    change[i] = x[i] - f32_from_bf16(before[i]);
  }
  Codec::encode(change, image);
  return apply_block<Codec>(image, before, after, count);
}

template <class Codec>
bool encode_change(const float* x, const std::uint16_t* before, std::uint16_t* after,
                   std::uint8_t* image, std::size_t count) {
  std::uint32_t bad = 0;
  each_block(
      count,
      [=, &bad](std::size_t first) {
        bad |= change_block<Codec>(x + first, before + first, after + first,
                                   image + block_at<Codec>(first), kBlock);
      },
      [=, &bad](std::size_t first, std::size_t n) {
        bad |= change_block<Codec>(x + first, before + first, after + first,
                                   image + block_at<Codec>(first), n);
      });
  return bad == 0;
}

template <class Codec>
constexpr BlockKernels block_table() {
  return {encode_blocks<Codec>, decode_blocks<Codec>, encode_feedback<Codec>, encode_change<Codec>,
          apply_blocks<Codec>};
}

}  // namespace
}  // namespace yeto
