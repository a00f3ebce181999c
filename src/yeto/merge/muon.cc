// SPDX-License-Identifier: Apache-2.0
#include "yeto/merge/muon.h"

#include <Eigen/Core>
#include <algorithm>
#include <cmath>

#include "yeto/tensor/kernels.h"

namespace yeto::merge {
namespace {

// The quintic Newton-Schulz iteration of Jordan and others (2024).
constexpr float kLinear = 3.4445F;
constexpr float kCubic = -4.7750F;
constexpr float kQuintic = 2.0315F;
constexpr int kIterations = 5;
constexpr double kLeastNorm = 1e-7;
// AdamW's updates have about this root mean square (Liu and others 2025, arXiv 2502.16982).
constexpr double kAdamRms = 0.2;

}  // namespace

void muon_update(std::span<float> matrix, std::size_t columns) {
  Lanes squares{};
  kernels().squares_f32(squares.data(), matrix.data(), matrix.size());
  // Eigen reads the transpose, whose update is the transpose of the update.
  Eigen::Map<Eigen::MatrixXf> given(matrix.data(), static_cast<Eigen::Index>(columns),
                                    static_cast<Eigen::Index>(matrix.size() / columns));
  const bool is_tall = given.rows() > given.cols();
  Eigen::MatrixXf x = given / static_cast<float>(std::max(std::sqrt(fold(squares)), kLeastNorm));
  if (is_tall) {
    x.transposeInPlace();
  }
  for (int i = 0; i < kIterations; ++i) {
    const Eigen::MatrixXf gram = x * x.transpose();
    Eigen::MatrixXf factor = gram * gram;
    factor = kQuintic * factor + kCubic * gram;
    factor.diagonal().array() += kLinear;
    x = factor * x;
  }
  x *= static_cast<float>(kAdamRms * std::sqrt(x.cols()));
  if (is_tall) {
    x.transposeInPlace();
  }
  given = x;
}

}  // namespace yeto::merge
