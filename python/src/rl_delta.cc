// SPDX-License-Identifier: Apache-2.0
// The delta codec of policy releases. Both calls release the GIL.
#include <nanobind/nanobind.h>
#include <nanobind/ndarray.h>

#include "bindings.h"
#include "yeto/rl/delta/delta.h"

namespace nb = nanobind;

namespace yeto::python {
namespace {

template <class T>
using DeltaBlock = nb::ndarray<T, nb::ndim<1>, nb::c_contig, nb::device::cpu>;

nb::bytes encode_block(const DeltaBlock<const std::uint16_t>& before,
                       const DeltaBlock<const std::uint16_t>& after) {
  if (before.size() != after.size() || before.size() > rl::kDeltaValuesMax) {
    throw nb::value_error("the blocks must have the same size, at most 2**24 values");
  }
  Bytes delta;
  {
    const nb::gil_scoped_release unlocked;
    delta = rl::encode_delta({before.data(), before.size()}, {after.data(), after.size()});
  }
  return nb::bytes(delta.data(), delta.size());
}

bool apply_block(const nb::bytes& delta, const DeltaBlock<std::uint16_t>& values) {
  const ByteView bytes(static_cast<const std::uint8_t*>(delta.data()), delta.size());
  const nb::gil_scoped_release unlocked;
  return rl::apply_delta(bytes, {values.data(), values.size()});
}

}  // namespace

void bind_rl_delta(nb::module_& module) {
  module.def("encode_delta", &encode_block, nb::arg("old").noconvert(), nb::arg("new").noconvert());
  module.def("apply_delta", &apply_block, nb::arg("delta"), nb::arg("values").noconvert());
}

}  // namespace yeto::python
