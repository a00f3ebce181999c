// SPDX-License-Identifier: Apache-2.0
// The description of a model as Python sees it.
#include <nanobind/nanobind.h>
#include <nanobind/stl/map.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/string_view.h>
#include <nanobind/stl/vector.h>

#include <algorithm>
#include <cmath>

#include "bindings.h"
#include "yeto/model/families.h"
#include "yeto/model/model_shape.h"
#include "yeto/model/tensor_names.h"

namespace nb = nanobind;

namespace yeto::python {

void bind_model(nb::module_& parent) {
  using model::ModelShape;
  nb::module_ module = parent.def_submodule("_model", "The one description of a model.");
  nb::class_<ModelShape> shape(module, "ModelShape");
  const std::pair<const char*, double ModelShape::*> counts[] = {
      {"layers", &ModelShape::layers},
      {"hidden", &ModelShape::hidden},
      {"heads", &ModelShape::heads},
      {"kv_heads", &ModelShape::kv_heads},
      {"head_dim", &ModelShape::head_dim},
      {"intermediate", &ModelShape::intermediate},
      {"vocabulary", &ModelShape::vocabulary},
      {"positions", &ModelShape::positions},
      {"extended_positions", &ModelShape::extended_positions},
      {"parameters", &ModelShape::parameters},
      {"experts", &ModelShape::experts},
      {"experts_used", &ModelShape::experts_used},
      {"expert_ff", &ModelShape::expert_ff},
      {"kv_values", &ModelShape::kv_values},
      {"state_values", &ModelShape::state_values},
      {"attention_interval", &ModelShape::attention_interval}};
  for (const auto& [name, field] : counts) {
    shape.def_prop_ro(name, [member = field](const ModelShape& self) {
      return static_cast<std::int64_t>(std::clamp(std::ceil(self.*member), 0.0, 1e18));
    });
  }
  shape.def_ro("type", &ModelShape::type)
      .def_ro("tied", &ModelShape::tied)
      .def_ro("delta_rule", &ModelShape::delta_rule)
      .def_prop_ro("image_tokens", [](const ModelShape& self) { return self.vision.image_tokens; })
      .def("largest_image", [](const ModelShape& self, double tokens, double pixels, bool tool) {
        return self.vision.largest_image(tokens, pixels, tool);
      });
  nb::enum_<model::Trait>(module, "Trait")
      .value("POSITION_TABLE", model::kPositionTable)
      .value("ENGINE_LORA", model::kEngineLora)
      .value("VLLM_LORA", model::kVllmLora)
      .value("NO_VLLM_IMAGES", model::kNoVllmImages)
      .value("SGLANG_IMAGES", model::kSglangImages);
  module.def("describe", [](std::string_view config_json) {
    return model::describe(config_json).value_or(ModelShape{});
  });
  module.def("families_with", &model::families_with);
  module.def("canonical_name", &model::canonical_name);
  module.def("is_vision", &model::is_vision);
  module.def("is_in_tower", &model::is_in_tower);
}

}  // namespace yeto::python
