// SPDX-License-Identifier: Apache-2.0
// weights as Python sees it: first values of adapters, and the NF4 codec.
#include <nanobind/nanobind.h>
#include <nanobind/ndarray.h>
#include <nanobind/stl/string_view.h>
#include <nanobind/stl/tuple.h>

#include <tuple>
#include <utility>
#include <vector>

#include "arrays.h"
#include "bindings.h"
#include "yeto/weights/lora_init.h"
#include "yeto/weights/nf4.h"

namespace nb = nanobind;

namespace yeto::python {
namespace {

template <class T>
using In = nb::ndarray<const T, nb::numpy, nb::ndim<1>, nb::c_contig, nb::device::cpu>;

template <class T>
std::vector<T> to_vector(const In<T>& array) {
  return {array.data(), array.data() + array.size()};
}

OwnedArray<float> lora_a(std::uint64_t seed, std::string_view name, std::uint64_t rows,
                         std::uint64_t columns) {
  std::vector<float> values(rows * columns);
  weights::fill_lora_a(seed, name, columns, values);
  return array_of(std::move(values), {rows, columns});
}

using Parts =
    std::tuple<OwnedArray<std::uint8_t>, OwnedArray<float>, OwnedArray<std::uint8_t>, float>;

Parts nf4_quantize(const In<float>& values, bool doubled) {
  weights::Nf4 packed = weights::nf4_quantize({values.data(), values.size()}, doubled);
  return {array_of(std::move(packed.codes)), array_of(std::move(packed.scales)),
          array_of(std::move(packed.scale_codes)), packed.mean};
}

OwnedArray<float> nf4_dequantize(const In<std::uint8_t>& codes, const In<float>& scales,
                                 const In<std::uint8_t>& scale_codes, float mean,
                                 std::uint64_t values) {
  const std::size_t blocks = (values + weights::kNf4Block - 1) / weights::kNf4Block;
  const std::size_t groups = (blocks + weights::kNf4Group - 1) / weights::kNf4Group;
  const bool doubled = scale_codes.size() != 0;
  if (codes.size() != (values + 1) / 2 || scales.size() != (doubled ? groups : blocks) ||
      (doubled && scale_codes.size() != blocks)) {
    throw nb::value_error("the sizes of codes and scales do not match the number of values");
  }
  const weights::Nf4 packed = {values, to_vector(codes), to_vector(scales), to_vector(scale_codes),
                               mean};
  std::vector<float> out(values);
  weights::nf4_dequantize(packed, out);
  return array_of(std::move(out));
}

OwnedArray<float> nf4_scale_levels() {
  const auto levels = weights::nf4_scale_levels();
  return array_of(std::vector<float>(levels.begin(), levels.end()));
}

}  // namespace

void bind_weights(nb::module_& module) {
  module.def("lora_a", &lora_a, nb::arg("seed"), nb::arg("name"), nb::arg("rows"),
             nb::arg("columns"));
  module.def("nf4_quantize", &nf4_quantize, nb::arg("values"), nb::arg("doubled"));
  module.def("nf4_dequantize", &nf4_dequantize, nb::arg("codes"), nb::arg("scales"),
             nb::arg("scale_codes"), nb::arg("mean"), nb::arg("values"));
  module.def("nf4_scale_levels", &nf4_scale_levels);
}

}  // namespace yeto::python
