// SPDX-License-Identifier: Apache-2.0
// lineage as Python sees it: whether a training may go on with what is there.
#include <nanobind/nanobind.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/vector.h>

#include <string>
#include <vector>

#include "bindings.h"
#include "yeto/lineage/recipe.h"

namespace nb = nanobind;

namespace yeto::python {
namespace {

std::vector<std::string> recipe_changes(const std::string& before, const std::string& now) {
  const auto old = lineage::recipe_from_json(before, false);
  const auto fresh = lineage::recipe_from_json(now, false);
  if (!old || !fresh) {
    throw nb::value_error("a recipe must be a JSON object");
  }
  std::vector<std::string> out;
  for (const lineage::Change& change : lineage::compare_recipes(*old, *fresh)) {
    if (!change.reason.empty()) {
      out.push_back(change.text());
    }
  }
  return out;
}

}  // namespace

void bind_lineage(nb::module_& module) {
  module.def("recipe_changes", &recipe_changes, nb::arg("before"), nb::arg("now"));
}

}  // namespace yeto::python
