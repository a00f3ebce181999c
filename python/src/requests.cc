// SPDX-License-Identifier: Apache-2.0
// The converter's reading of conversations, for the API server.
#include <nanobind/nanobind.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/string_view.h>
#include <nanobind/stl/vector.h>

#include "bindings.h"
#include "yeto/data/rows/json_tree.h"
#include "yeto/data/traces/request.h"

namespace nb = nanobind;

namespace yeto::python {

void bind_requests(nb::module_& parent) {
  using data::ChatRequest;
  using data::DeclaredTool;
  using data::RequestApi;
  nb::module_ module = nb::borrow<nb::module_>(parent.attr("data"));
  nb::enum_<RequestApi>(module, "RequestApi")
      .value("RESPONSES", RequestApi::kResponses)
      .value("MESSAGES", RequestApi::kMessages);
  nb::class_<DeclaredTool>(module, "DeclaredTool")
      .def_ro("json", &DeclaredTool::json)
      .def_ro("call_type", &DeclaredTool::call_type)
      .def_prop_ro("name", [](const DeclaredTool& self) { return data::plain_text(self.name); })
      .def_prop_ro("namespace",
                   [](const DeclaredTool& self) { return data::plain_text(self.space); })
      .def_prop_ro("own_name",
                   [](const DeclaredTool& self) { return data::plain_text(self.own_name); });
  nb::class_<ChatRequest>(module, "ChatRequest")
      .def_ro("messages", &ChatRequest::messages)
      .def_ro("tools", &ChatRequest::tools)
      .def_ro("vendor_tools", &ChatRequest::vendor_tools)
      .def_ro("has_media", &ChatRequest::has_media);
  module.def("read_request", [](RequestApi api, std::string_view body) {
    Result<ChatRequest> request = data::read_request(api, body);
    if (!request) {
      throw nb::value_error(request.error().what.c_str());
    }
    return *std::move(request);
  });
}

}  // namespace yeto::python
