// SPDX-License-Identifier: Apache-2.0
// yeto._core: the native rooms as Python sees them. No logic here or in the other files of this
// folder; what they bind is documented in yeto/_core.pyi.
#include <nanobind/nanobind.h>
#include <nanobind/stl/string.h>

#include <string>

#include "bindings.h"

namespace yeto::python {

PyObject* make_error_type(nanobind::module_& module, const char* name, const char* doc) {
  const std::string full = nanobind::cast<std::string>(module.attr("__name__")) + "." + name;
  PyObject* const type = PyErr_NewExceptionWithDoc(full.c_str(), doc, PyExc_RuntimeError, nullptr);
  module.attr(name) = nanobind::borrow(type);
  return type;
}

void raise_error(PyObject* type, const Error& error) {
  std::string text = error.text();
  text.erase(text.find_last_not_of('\n') + 1);
  const nanobind::object instance = nanobind::borrow(type)(text);
  instance.attr("code") = std::string(error_name(error.code));
  instance.attr("what") = error.what;
  instance.attr("where") = error.where;
  instance.attr("hint") = error.hint;
  instance.attr("exit_code") = error_exit_code(error.code);
  PyErr_SetObject(type, instance.ptr());
  throw nanobind::python_error();
}

}  // namespace yeto::python

NB_MODULE(_core, module) {
  module.doc() = "Native parts of Yeto.";
  module.def(
      "version", [] { return YETO_VERSION; }, "The version of Yeto this module was built from.");
  yeto::python::bind_artifact(module);
  yeto::python::bind_boundary(module);
  yeto::python::bind_data(module);
  yeto::python::bind_data_build(module);
  yeto::python::bind_file_lock(module);
  yeto::python::bind_flags(module);
  yeto::python::bind_intervals(module);
  yeto::python::bind_lineage(module);
  yeto::python::bind_model(module);
  yeto::python::bind_mem(module);
  yeto::python::bind_requests(module);
  yeto::python::bind_rl_buffer(module);
  yeto::python::bind_sim(module);
  yeto::python::bind_rl_delta(module);
  yeto::python::bind_rounding(module);
  yeto::python::bind_transfer(module);
  yeto::python::bind_weights(module);
}
