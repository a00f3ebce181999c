// SPDX-License-Identifier: Apache-2.0
// NumPy arrays that own the values of a vector, without a copy.
#pragma once

#include <nanobind/nanobind.h>
#include <nanobind/ndarray.h>

#include <initializer_list>
#include <memory>
#include <utility>
#include <vector>

namespace yeto::python {

template <class T>
using OwnedArray = nanobind::ndarray<nanobind::numpy, T, nanobind::c_contig>;

template <class T>
OwnedArray<T> array_of(std::vector<T> values, std::initializer_list<std::size_t> shape) {
  auto owned = std::make_unique<std::vector<T>>(std::move(values));
  T* const at = owned->data();
  const nanobind::capsule owner(owned.release(),
                                [](void* p) noexcept { delete static_cast<std::vector<T>*>(p); });
  return OwnedArray<T>(at, shape, owner);
}

template <class T>
OwnedArray<T> array_of(std::vector<T> values) {
  const std::size_t count = values.size();
  return array_of(std::move(values), {count});
}

}  // namespace yeto::python
