// SPDX-License-Identifier: Apache-2.0
// artifact as Python sees it: what the learner has saved gets its manifest as all else does.
#include <nanobind/nanobind.h>
#include <nanobind/stl/string.h>

#include <string>
#include <utility>

#include "bindings.h"
#include "yeto/artifact/draft.h"

namespace nb = nanobind;

namespace yeto::python {
namespace {

PyObject* artifact_error_type = nullptr;

void seal(const std::string& folder, const std::string& manifest) {
  const Status sealed = [&]() -> Status {
    const nb::gil_scoped_release unlocked;
    YETO_ASSIGN(artifact::Manifest read, artifact::manifest_from_json(manifest, folder));
    YETO_TRY(artifact::seal(folder, std::move(read)));
    return Unit{};
  }();
  if (!sealed) {
    raise_error(artifact_error_type, sealed.error());
  }
}

}  // namespace

void bind_artifact(nb::module_& module) {
  artifact_error_type =
      make_error_type(module, "ArtifactError", "An artifact cannot be written or verified.");
  module.def("seal", &seal, nb::arg("folder"), nb::arg("manifest"));
}

}  // namespace yeto::python
