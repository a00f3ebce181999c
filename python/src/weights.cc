// SPDX-License-Identifier: Apache-2.0
// weights as Python sees it: first values of adapters, the NF4 codec, and quantized checkpoints.
#include <nanobind/nanobind.h>
#include <nanobind/ndarray.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/string_view.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/vector.h>

#include <tuple>
#include <utility>
#include <vector>

#include "arrays.h"
#include "bindings.h"
#include "yeto/weights/lora_init.h"
#include "yeto/weights/nf4.h"
#include "yeto/weights/quantized_checkpoint.h"
#include "yeto/weights/quantized_weight.h"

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

// Raises yeto.errors.YetoError, with `path` if the error names no place.
template <class T>
T model_result(Result<T> result, const std::string& path) {
  if (!result) {
    const Error& error = result.error();
    const nb::object type = nb::module_::import_("yeto.errors").attr("YetoError");
    const nb::object raised =
        type("E_MODEL", error.what, error.where.empty() ? path : error.where, error.hint);
    PyErr_SetObject(type.ptr(), raised.ptr());
    throw nb::python_error();
  }
  return *std::move(result);
}

std::string_view weight_format(std::string_view config_json, const std::string& path) {
  return weight_format_name(model_result(read_quantization(config_json), path).format);
}

void check_safetensors_header(const nb::bytes& json, std::uint64_t data_bytes) {
  const ByteView bytes = as_bytes_view({json.c_str(), json.size()});
  if (const auto header = parse_header(bytes, data_bytes, "header", weights::Dtypes::kAny);
      !header) {
    throw nb::value_error((header.error().what + " (" + header.error().where + ")").c_str());
  }
}

std::vector<std::string> dequantized_names(std::string_view config_json,
                                           std::vector<std::string> names) {
  const WeightFormat format = model_result(read_quantization(config_json), "").format;
  return weights::dequantized_names(format, std::move(names));
}

std::vector<weights::TensorRef> model_weights(const std::string& folder) {
  return model_result(weights::ModelFolder::open(folder), folder).tensors();
}

std::vector<weights::TensorRef> expert_layers(const weights::TensorRef& tensor) {
  const auto* const layout =
      tensor.quantized ? std::get_if<weights::LinearExpertsLayout>(&tensor.quantized->layout)
                       : nullptr;
  return layout == nullptr ? std::vector<weights::TensorRef>() : layout->matrices;
}

OwnedArray<float> dequantized_values(const weights::TensorRef& tensor, std::uint64_t first,
                                     std::uint64_t count) {
  const std::uint64_t size = weights::value_count(*tensor.info);
  if (!tensor.quantized || first > size || count > size - first) {
    throw nb::value_error("these are not values of a quantized weight");
  }
  std::vector<float> values(count);
  {
    const nb::gil_scoped_release unlocked;
    weights::read_values(tensor, first, values);
  }
  return array_of(std::move(values));
}

}  // namespace

void bind_weights(nb::module_& module) {
  module.def("lora_a", &lora_a, nb::arg("seed"), nb::arg("name"), nb::arg("rows"),
             nb::arg("columns"));
  module.def("nf4_quantize", &nf4_quantize, nb::arg("values"), nb::arg("doubled"));
  module.def("nf4_dequantize", &nf4_dequantize, nb::arg("codes"), nb::arg("scales"),
             nb::arg("scale_codes"), nb::arg("mean"), nb::arg("values"));
  module.def("nf4_scale_levels", &nf4_scale_levels);
  using Weight = weights::TensorRef;
  nb::class_<Weight>(module, "ModelWeight")
      .def_prop_ro("name", [](const Weight& self) { return self.info->name; })
      .def_prop_ro("dtype", [](const Weight& self) { return dtype_name(self.info->dtype); })
      .def_prop_ro("shape", [](const Weight& self) { return self.info->shape; })
      .def_prop_ro("is_quantized", [](const Weight& self) { return self.quantized != nullptr; })
      .def("expert_layers", &expert_layers)
      .def("dequantize", &dequantized_values, nb::arg("first"), nb::arg("count"));
  module.def("check_safetensors_header", &check_safetensors_header, nb::arg("json"),
             nb::arg("data_bytes"));
  module.def("model_weights", &model_weights, nb::arg("folder"));
  module.def("weight_format", &weight_format, nb::arg("config_json"), nb::arg("path"));
  module.def("dequantized_names", &dequantized_names, nb::arg("config_json"), nb::arg("names"));
}

}  // namespace yeto::python
