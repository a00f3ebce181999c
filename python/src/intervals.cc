// SPDX-License-Identifier: Apache-2.0
// Confidence intervals as Python sees them. An estimate is the tuple (value, low, high).
#include "yeto/artifact/intervals.h"

#include <nanobind/nanobind.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/pair.h>
#include <nanobind/stl/vector.h>

#include "bindings.h"

namespace yeto::python {
namespace {

nanobind::tuple as_tuple(const artifact::Estimate& estimate) {
  return nanobind::make_tuple(estimate.value, estimate.low, estimate.high);
}

}  // namespace

void bind_intervals(nanobind::module_& module) {
  using artifact::RowTotals;
  module.attr("NORMAL_QUANTILE") = artifact::kNormalQuantile;
  module.def("t_quantile", &artifact::t_quantile);
  module.def("ratio_estimate",
             [](const RowTotals& rows) { return as_tuple(artifact::ratio_estimate(rows)); });
  module.def("share_estimate", [](const RowTotals& rows, double worth) {
    return as_tuple(artifact::share_estimate(rows, worth));
  });
  module.def("share_change_estimate", [](const RowTotals& changes, double worth) {
    return as_tuple(artifact::share_change_estimate(changes, worth));
  });
}

}  // namespace yeto::python
