// SPDX-License-Identifier: Apache-2.0
// The loops over values that merges and codecs are made of, as a table of functions: the same
// loops compiled once per instruction set. Whatever the instruction set and compiler, the bits are
// the same: each f32 step is rounded on its own (no fused multiply-add), and sums run over 16 fixed
// lanes.
//
// `kernels()` gives the best table this machine can run; the environment variable YETO_ISA (base,
// v3, v4, neon) asks for another one. Thread-safe; the functions keep no state.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <string_view>
#include <vector>

namespace yeto {

// Element i of a sum goes to lane i mod 16. A sum over blocks stays the same if every block but the
// last has a multiple of 16 elements.
inline constexpr std::size_t kLanes = 16;
using Lanes = std::array<double, kLanes>;

// The lanes folded pairwise: 8, 4, 2, 1.
double fold(const Lanes& lanes);

// q4 (E3M0) block: an f32 scale = max|x|, then 256 nibbles, low nibble first. Nibble: sign in bit
// 3, level L in bits 0 to 2: 0 → 0, else 2^(L−7)·scale. The sign of level 0 is written as 0.
inline constexpr std::size_t kCodecBlockValues = 256;
inline constexpr std::size_t kQ4BlockBytes = 4 + kCodecBlockValues / 2;
// q2 block: a small and a large magnitude in bf16, then 256 codes of two bits, lowest first. Bit 0
// picks the large magnitude, and bit 1 is the sign.
inline constexpr std::size_t kQ2BlockBytes = 4 + kCodecBlockValues / 4;

// Up to this many deltas are summed in one pass, in registers.
inline constexpr std::size_t kSources = 8;
struct Sources {
  const void* at[kSources] = {};  // blocks, or aligned f32 or bf16 values
  float weight[kSources] = {};
  std::size_t count = 0;  // 1 … kSources
};

// The outer step of values [0, count): where it reads and writes, and by what rule.
//   momentum: b' = μb + Δ; Θ' = Θ − lr·(Δ + μb').   none: Θ' = Θ − lr·Δ.
struct Step {
  const float* values = nullptr;
  const float* momentum = nullptr;  // null: the rule keeps none
  float* new_values = nullptr;
  float* new_momentum = nullptr;
  float* image_f32 = nullptr;           // a copy of the new values, or null
  std::uint16_t* image_bf16 = nullptr;  // the new values as bf16, or null
  float lr = 0.0F;
  float mu = 0.0F;
  bool stream = false;  // write around the cache: for results far larger than it
};

// y = s·(p·x + q·v)
struct Blend {
  float p = 1.0F;
  float q = 0.0F;
  float s = 1.0F;
};

// An AdamW step, in the order of operations of torch.optim.AdamW.
struct AdamStep {
  const float* values = nullptr;
  const float* momentum = nullptr;
  const float* variance = nullptr;
  float* new_values = nullptr;  // Holds the gradient before the call.
  float* new_momentum = nullptr;
  float* new_variance = nullptr;
  float gradient_scale = 1.0F;
  float decay = 1.0F;  // 1 − lr·weight_decay
  float one_minus_beta1 = 0.0F;
  float beta2 = 0.0F;
  float one_minus_beta2 = 0.0F;
  float step_size = 0.0F;        // lr/(1 − β1^t)
  float root_correction = 1.0F;  // 1/√(1 − β2^t)
  float epsilon = 1e-8F;
  float look_ahead = 0.0F;
};

// A 16-bit format, and the random numbers with which values are rounded to it.
struct StochasticRounding {
  std::uint32_t dropped_bits = 0;  // A mask of the f32 mantissa bits that the format lacks.
  float min_normal = 0.0F;         // 0 if the format has the exponents of f32.
  float max_finite = 0.0F;         // Larger values and NaN are not rounded.
  std::uint32_t seed = 0;
  std::uint32_t first = 0;  // The position of the first value in its tensor.
};

// With update = x − base and error = rounded − x.
struct ErrorSums {
  double update_squares;
  double error_squares;
  double error_times_update;
};

// The loops of a quantized codec.
struct BlockKernels {
  // Whole blocks from the start of an image; the last one is filled up with zeros. A block with a
  // value that is not finite gets a scale that is not finite and zero codes.
  void (*encode)(const float* x, std::uint8_t* image, std::size_t count);
  void (*decode)(const std::uint8_t* image, float* out, std::size_t count);
  // As Kernels::sum_f32, of images that begin at a block; `count` is whole blocks.
  void (*sum)(float* out, const Sources& sources, bool add, std::size_t count, double* squares);
  // The squared norm of whole blocks, counted from their codes without decoding them. It is not
  // finite if a scale is negative or not finite.
  double (*square_norm)(const std::uint8_t* image, std::size_t count);
  // y = x + residual; image of y; residual = y − dec(image).
  void (*encode_feedback)(const float* x, float* residual, std::uint8_t* image, std::size_t count);
  // image of x − before; after = bf16(before + dec(image)).
  bool (*encode_change)(const float* x, const std::uint16_t* before, std::uint16_t* after,
                        std::uint8_t* image, std::size_t count);
  // after = bf16(before + dec(image)).
  bool (*apply)(const std::uint8_t* image, const std::uint16_t* before, std::uint16_t* after,
                std::size_t count);
};

// Pointers of one call do not overlap (but where said); `count` may be anything. What returns a
// bool returns true if all it wrote is finite.
struct Kernels {
  const char* name;
  // out = w0·x0 + w1·x1 + …, or out + w0·x0 + …, from left to right. Where `squares` is not null,
  // squares[0 … kLanes) += out².
  void (*sum_f32)(float* out, const Sources& sources, bool add, std::size_t count, double* squares);
  void (*sum_bf16)(float* out, const Sources& sources, bool add, std::size_t count,
                   double* squares);
  // The step by Δ = w0·x0 + w1·x1 + …, each source read once.
  bool (*mean_step_f32)(const Sources& sources, const Step& step, std::size_t count);
  bool (*mean_step_bf16)(const Sources& sources, const Step& step, std::size_t count);
  // The step by Δ = scale·x; new_values may be x.
  bool (*step)(const float* x, float scale, const Step& step, std::size_t count);
  void (*blend)(float* out, const float* x, const float* v, const Blend& blend, std::size_t count);
  // lanes[0 … kLanes) += x²; += x·y (products and sums in f64)
  void (*squares_f32)(double* lanes, const float* x, std::size_t count);
  void (*squares_bf16)(double* lanes, const std::uint16_t* x, std::size_t count);
  void (*dots_f32)(double* lanes, const float* x, const float* y, std::size_t count);
  bool (*encode_bf16)(const float* x, std::uint16_t* image, std::size_t count);
  void (*decode_bf16)(const std::uint16_t* image, float* out, std::size_t count);
  BlockKernels q4;
  BlockKernels q2;
  // Also writes the look-ahead weights to `ahead`.
  bool (*adamw)(const AdamStep& step, float* ahead, std::size_t count);
  // Each value becomes one of its two neighbours in the format, so that its mean is the value.
  void (*round_stochastic)(const float* x, float* out, const StochasticRounding& rule,
                           std::size_t count);
  // The lanes are summed in f32, which is enough for up to a million values. `rounded` may be x.
  ErrorSums (*error_sums)(const float* base, const float* x, const float* rounded,
                          std::size_t count);
};

// Those in use.
const Kernels& kernels();
// All that this build has and this machine can run, the best one last.
std::vector<const Kernels*> supported_kernels();
// The table of that name, or null. An empty name means the best.
const Kernels* kernels_by_name(std::string_view name, const std::vector<const Kernels*>& among);

// The tables. A build has the first, and those of its processor.
const Kernels* kernels_base();
const Kernels* kernels_v3();    // x86-64 with AVX2
const Kernels* kernels_v4();    // x86-64 with AVX-512
const Kernels* kernels_neon();  // 64-bit ARM

}  // namespace yeto
