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

// Joining more would amplify the rounding errors of the Gram matrix too much for f32.
constexpr int kJoinedIterations = 3;

// So many iterations turn X into factor·X. They need only the Gram matrix X·Xᵀ, which for LoRA is
// far smaller than X.
Eigen::MatrixXf factor_of(const Eigen::MatrixXf& gram, int iterations) {
  Eigen::MatrixXf factor = gram * gram;
  factor = kQuintic * factor + kCubic * gram;
  factor.diagonal().array() += kLinear;
  if (iterations == 1) {
    return factor;
  }
  const Eigen::MatrixXf half = factor * gram;
  return factor_of(half * factor.transpose(), iterations - 1) * factor;
}

}  // namespace

void muon_update(std::span<float> matrix, std::size_t columns) {
  Lanes squares{};
  kernels().squares_f32(squares.data(), matrix.data(), matrix.size());
  // Eigen reads the transpose, whose update is the transpose of the update.
  Eigen::Map<Eigen::MatrixXf> given(matrix.data(), static_cast<Eigen::Index>(columns),
                                    static_cast<Eigen::Index>(matrix.size() / columns));
  const bool is_tall = given.rows() > given.cols();
  const Eigen::Index longer = std::max(given.rows(), given.cols());
  const bool is_narrow = longer > 2 * std::min(given.rows(), given.cols());
  Eigen::MatrixXf x =
      given * static_cast<float>(1 / std::max(std::sqrt(fold(squares)), kLeastNorm));
  Eigen::MatrixXf next;
  for (int left = kIterations; left > 0; x.swap(next)) {
    const int iterations = is_narrow ? std::min(left, kJoinedIterations) : 1;
    if (is_tall) {
      next.noalias() = x * factor_of(x.transpose() * x, iterations).transpose();
    } else {
      next.noalias() = factor_of(x * x.transpose(), iterations) * x;
    }
    left -= iterations;
  }
  given = x * static_cast<float>(kAdamRms * std::sqrt(longer));
}

}  // namespace yeto::merge
