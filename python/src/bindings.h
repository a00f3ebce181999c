// SPDX-License-Identifier: Apache-2.0
// One function per bound room; module.cc calls them.
#pragma once

#include <nanobind/nanobind.h>

#include "yeto/base/result.h"

namespace yeto::python {

// A new exception type in the module, a RuntimeError with `code` like "E_DATA" and `exit_code`.
PyObject* make_error_type(nanobind::module_& module, const char* name, const char* doc);
[[noreturn]] void raise_error(PyObject* type, const Error& error);

void bind_artifact(nanobind::module_& module);
void bind_boundary(nanobind::module_& module);
void bind_data(nanobind::module_& module);
void bind_data_build(nanobind::module_& module);  // after bind_data
void bind_file_lock(nanobind::module_& module);
void bind_flags(nanobind::module_& module);
void bind_intervals(nanobind::module_& module);
void bind_lineage(nanobind::module_& module);
void bind_model(nanobind::module_& module);
void bind_mem(nanobind::module_& module);       // after bind_model
void bind_requests(nanobind::module_& module);  // after bind_data
void bind_rl_buffer(nanobind::module_& module);
void bind_sim(nanobind::module_& module);
void bind_rl_delta(nanobind::module_& module);
void bind_rounding(nanobind::module_& module);
void bind_transfer(nanobind::module_& module);
void bind_weights(nanobind::module_& module);

}  // namespace yeto::python
