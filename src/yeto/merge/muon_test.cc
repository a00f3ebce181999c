// SPDX-License-Identifier: Apache-2.0
// Goal: Muon stays accurate on the nearly singular matrices that real gradients are. Method:
// matrices with known singular values, on each of which the iteration is a scalar polynomial.
#include "yeto/merge/muon.h"

#include <gtest/gtest.h>

#include <cmath>
#include <numbers>
#include <vector>

namespace yeto::merge {
namespace {

// The singular vectors are those of the orthonormal DCT-IV.
std::vector<float> with_singular_values(const std::vector<double>& singular, int rows,
                                        int columns) {
  const auto basis = [](int size, int i, int k) {
    return std::sqrt(2.0 / size) * std::cos(std::numbers::pi / size * (i + 0.5) * (k + 0.5));
  };
  std::vector<float> out;
  for (int i = 0; i < rows * columns; ++i) {
    double sum = 0;
    for (int k = 0; k < std::ssize(singular); ++k) {
      sum += singular[k] * basis(rows, i / columns, k) * basis(columns, i % columns, k);
    }
    out.push_back(static_cast<float>(sum));
  }
  return out;
}

TEST(Muon, MapsEachSingularValueByThePolynomial) {
  for (const auto& [rows, columns] : {std::pair{16, 2000}, {2000, 16}, {40, 50}, {50, 40}}) {
    std::vector<double> singular{1, 0.1, 1e-2, 3e-3, 1e-3, 1e-4, 1e-6};
    std::vector<float> matrix = with_singular_values(singular, rows, columns);
    double norm = 0;
    for (const double s : singular) {
      norm = std::hypot(norm, s);
    }
    for (double& s : singular) {
      s /= norm;
      for (int i = 0; i < 5; ++i) {
        s = 3.4445 * s - 4.7750 * std::pow(s, 3) + 2.0315 * std::pow(s, 5);
      }
      s *= 0.2 * std::sqrt(std::max(rows, columns));
    }
    muon_update(matrix, static_cast<std::size_t>(columns));
    const std::vector<float> wanted = with_singular_values(singular, rows, columns);
    for (std::size_t i = 0; i < matrix.size(); ++i) {
      ASSERT_NEAR(matrix[i], wanted[i], 1e-4) << rows << " rows, value " << i;
    }
  }
}

}  // namespace
}  // namespace yeto::merge
