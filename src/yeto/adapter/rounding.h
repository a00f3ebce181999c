// SPDX-License-Identifier: Apache-2.0
// Turns trained float32 values into 16-bit ones without losing what was trained.
//
// A base weight is usually a 16-bit number already, so rounding to nearest undoes every update that
// is less than half the distance to the next one. Stochastic rounding is right on average. Its
// random numbers depend only on the tensor's name and the value's position.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/bytes.h"
#include "yeto/tensor/dtype.h"
#include "yeto/weights/safetensors.h"

namespace yeto::adapter {

enum class Rounding : std::uint8_t { kAuto, kNearest, kStochastic };

// `word` is a value of --rounding.
Rounding rounding_named(std::string_view word);

// Sums over weights, with update = trained − base and error = rounded − trained.
struct RoundingSums {
  double update_squares = 0;
  double error_squares = 0;
  double error_times_update = 0;
  std::uint64_t nearest_values = 0;
  std::uint64_t stochastic_values = 0;

  RoundingSums& operator+=(const RoundingSums& other);
  // ⟨rounded − base, update⟩ / ⟨update, update⟩. Unknown without an update.
  std::optional<double> kept() const;
  // The norm of the error's part that is orthogonal to the update, over the update's norm.
  std::optional<double> noise() const;
  // "nearest", "stochastic" or "mixed". None if nothing was rounded.
  std::optional<std::string> method() const;
};

// A sentence for users about the values of the functions above, with advice if much is lost.
std::string rounding_text(std::string_view method, std::optional<double> kept,
                          std::optional<double> noise);

// Consecutive values of a tensor.
struct TrainedValues {
  std::string_view tensor;  // Its name in the weight files.
  std::uint64_t first = 0;
  std::span<const float> trained;
  // The same values before training. Shorter if rows were added, and empty if unknown.
  std::span<const float> base;
};

// Reads `count` values from position `first` on, or as many of them as the tensor has.
void read_base_values(const weights::TensorRef& tensor, std::uint64_t first, std::uint64_t count,
                      std::vector<float>& out);

// Holds buffers, so each thread needs its own.
class Rounder {
 public:
  // Writes the values as `dtype`. kAuto rounds to nearest if that is seen to keep their update.
  // None if a written value is not finite.
  std::optional<RoundingSums> encode(const TrainedValues& values, DType dtype, Rounding rounding,
                                     MutableByteView out);

 private:
  std::vector<float> rounded_;
};

}  // namespace yeto::adapter
