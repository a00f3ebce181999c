// SPDX-License-Identifier: Apache-2.0
// The planner's memory model as Python sees it.
#include <nanobind/nanobind.h>
#include <nanobind/stl/map.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/pair.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/vector.h>

#include "bindings.h"
#include "yeto/fleet/plan/calibration.h"
#include "yeto/fleet/plan/context_parallel.h"
#include "yeto/fleet/plan/history.h"
#include "yeto/fleet/plan/passes.h"
#include "yeto/fleet/plan/quantized_base.h"

namespace nb = nanobind;

namespace yeto::python {
namespace {

using fleet::ModelShape;
using fleet::TrainShape;

std::optional<ModelShape> model_shape(const std::string& config_json,
                                      const model::TensorShapes& tensors) {
  const Result<ModelShape> shape = fleet::read_model_shape(config_json, tensors);
  return shape ? std::optional(*shape) : std::nullopt;
}

nb::dict estimate(const ModelShape& model, const TrainShape& train, const std::string& card,
                  const std::string& kernels, const std::string& calibration) {
  const fleet::Device device{card, kernels};
  const fleet::MemoryEstimate memory =
      estimate_memory(model, fleet::Calibration(calibration).applied(model, train, device));
  nb::dict terms;
  for (const fleet::MemoryTerm& term : memory.terms) {
    terms[nb::str(term.name.data(), term.name.size())] = term.bytes;
  }
  nb::dict out;
  out["key"] = calibration_key(model, train, device);
  out["work"] = work_kind(model, train, kernels);
  out["flops_per_token"] = flops_per_token(model, train);
  out["terms"] = terms;
  out["kappa"] = memory.kappa;
  out["runtime"] = memory.runtime_bytes;
  out["total"] = memory.total_bytes();
  return out;
}

TrainShape calibrated(const ModelShape& model, const TrainShape& train, const std::string& card,
                      const std::string& kernels, const std::string& calibration) {
  return fleet::Calibration(calibration).applied(model, train, {card, kernels});
}

int fewest_recomputed(const ModelShape& model, const TrainShape& train, double usable_bytes) {
  return static_cast<int>(
      recomputed_layers(model, with_fewest_recomputed(model, train, usable_bytes)));
}

void bind_savings(nb::module_& module) {
  module.attr("LONGEST_TILE") = static_cast<int>(fleet::kLongestTile);
  nb::class_<fleet::Savings>(module, "Savings")
      .def_static(
          "of",
          [](const std::string& tiled_mlp, const std::string& activation_offload,
             const std::string& weight_offload) {
            return fleet::Savings::of(tiled_mlp, activation_offload, weight_offload);
          },
          nb::arg("tiled_mlp"), nb::arg("activation_offload"), nb::arg("weight_offload") = "off")
      .def_ro("parks", &fleet::Savings::parks)
      .def_rw("may_tile", &fleet::Savings::may_tile)
      .def_rw("may_offload", &fleet::Savings::may_offload)
      .def_rw("tiled", &fleet::Savings::tiled)
      .def_rw("offloaded_layers", &fleet::Savings::offloaded_layers);
  nb::class_<fleet::OffloadedWeights>(module, "OffloadedWeights")
      .def_ro("streamed_layers", &fleet::OffloadedWeights::streamed_layers)
      .def_ro("host_bytes", &fleet::OffloadedWeights::host_bytes);
  module.def("offloaded_weights", &fleet::offloaded_weights);
  module.def("with_fewest_streamed", &fleet::with_fewest_streamed);
  module.def("with_fewest_savings", &fleet::with_fewest_savings);
  module.def("tile_tokens", &fleet::tile_tokens);
}

fleet::Card card_named(const std::string& driver_name) {
  const fleet::Card* const card = fleet::catalogue().card(fleet::card_name(driver_name));
  return card == nullptr ? fleet::Card{} : *card;
}

std::pair<double, double> gpu_peaks(const std::string& driver_name) {
  const fleet::Card card = card_named(driver_name);
  return {card.tflops.value_or(0), card.bandwidth_gb_s.value_or(0)};
}

using Constants = std::map<std::string, double>;

Constants constants() {
  return {
#define YETO_PRIOR(name, value, meaning) {#name, value},
#include "yeto/fleet/plan/priors.def"
#undef YETO_PRIOR
  };
}

fleet::Priors priors_with(const Constants& changed) {
  fleet::Priors out;
#define YETO_PRIOR(name, value, meaning) \
  out.name = changed.contains(#name) ? changed.at(#name) : out.name;
#include "yeto/fleet/plan/priors.def"
#undef YETO_PRIOR
  return out;
}

// A learner does not know the network between its machines, and assumes a slow one.
fleet::GpuRates rates_of(const std::string& name, const TrainShape& train, bool spans_machines,
                         const Constants& changed) {
  const fleet::Priors priors = priors_with(changed);
  fleet::GpuRates rates = gpu_rates(card_named(name), train, priors);
  if (spans_machines) {
    rates.link_bytes = std::min(rates.link_bytes, priors.ethernet_bytes_s);
  }
  return rates;
}

void bind_passes(nb::module_& module) {
  nb::class_<fleet::GpuRates>(module, "GpuRates")
      .def_ro("link_bytes", &fleet::GpuRates::link_bytes);
  nb::class_<fleet::GpuStep>(module, "GpuStep").def(nb::init<double, double, double>());
  nb::class_<fleet::PassLimits>(module, "PassLimits").def(nb::init<double, bool, double>());
  nb::class_<fleet::PassPlan>(module, "PassPlan")
      .def_ro("capacity", &fleet::PassPlan::capacity)
      .def_ro("step_s", &fleet::PassPlan::step_s)
      .def_ro("usual", &fleet::PassPlan::usual)
      .def_ro("largest", &fleet::PassPlan::largest)
      .def_ro("efficient_samples", &fleet::PassPlan::efficient_samples);
  module.def("denoiser_shape",
             [](const std::string& sizes) { return model::read_denoiser_shape(sizes); });
  module.def("calibrated", &calibrated);
  module.def("fewest_recomputed", &fewest_recomputed);
  module.def("gpu_peaks", &gpu_peaks);
  module.def("constants", &constants);
  module.def("gpu_rates", &rates_of, nb::arg("gpu"), nb::arg("train"), nb::arg("spans_machines"),
             nb::arg("changed") = Constants{});
  module.def("plan_passes", &fleet::plan_passes);
}

void bind_split(nb::module_& module) {
  nb::class_<fleet::IslandStep>(module, "IslandStep").def(nb::init<double, double, double>());
  nb::class_<fleet::SplitLimits>(module, "SplitLimits")
      .def(nb::init<double, double, double, bool>());
  nb::class_<fleet::SplitPlan>(module, "SplitPlan")
      .def_ro("gpus", &fleet::SplitPlan::gpus)
      .def_ro("above_tokens", &fleet::SplitPlan::above_tokens)
      .def_ro("fits", &fleet::SplitPlan::fits)
      .def_ro("largest", &fleet::SplitPlan::largest)
      .def_ro("computing_s", &fleet::SplitPlan::computing_s)
      .def_ro("step_s", &fleet::SplitPlan::step_s);
  module.def("plan_split", &fleet::plan_split);
}

}  // namespace

void bind_mem(nb::module_& parent) {
  nb::module_ module = parent.def_submodule("mem", "How much memory training takes.");
  module.attr("CARD_SHARE") = fleet::kCardShare;
  module.attr("ModelShape") = nb::type<ModelShape>();
  bind_savings(module);
  nb::class_<TrainShape>(module, "TrainShape")
      .def(nb::init<>())
      .def_rw("full", &TrainShape::full)
      .def_rw("nf4", &TrainShape::nf4)
      .def_rw("scoring_passes", &TrainShape::scoring_passes)
      .def_rw("lora_r", &TrainShape::lora_r)
      .def_rw("expert_r", &TrainShape::expert_r)
      .def_rw("doubles_gate_up", &TrainShape::doubles_gate_up)
      .def_rw("nf4_experts", &TrainShape::nf4_experts)
      .def_rw("attention_only", &TrainShape::attention_only)
      .def_rw("f32_adapter", &TrainShape::f32_adapter)
      .def_rw("seq_len", &TrainShape::seq_len)
      .def_rw("micro_batch", &TrainShape::micro_batch)
      .def_rw("checkpointing", &TrainShape::checkpointing)
      .def_rw("sharded", &TrainShape::sharded)
      .def_rw("liger", &TrainShape::liger)
      .def_rw("image_tokens", &TrainShape::image_tokens)
      .def_rw("image_share", &TrainShape::image_share)
      .def_rw("trains_projector", &TrainShape::trains_projector)
      .def_rw("trains_tower", &TrainShape::trains_tower)
      .def_rw("sequences", &TrainShape::sequences)
      .def_rw("kept_layers", &TrainShape::kept_layers)
      .def_rw("pass_tokens", &TrainShape::pass_tokens)
      .def_rw("evaluation_tokens", &TrainShape::evaluation_tokens)
      .def_rw("example_tokens", &TrainShape::example_tokens)
      .def_rw("attended_tokens", &TrainShape::attended_tokens)
      .def_rw("longest_row", &TrainShape::longest_row)
      .def_rw("target_share", &TrainShape::target_share)
      .def_rw("activation_factor", &TrainShape::activation_factor)
      .def_rw("fused_loss", &TrainShape::fused_loss)
      .def_rw("expert_kernels", &TrainShape::expert_kernels)
      .def_prop_ro("longest_example", &TrainShape::longest_example)
      .def_rw("context_parallel", &TrainShape::context_parallel)
      .def_rw("savings", &TrainShape::savings)
      .def_rw("has_runtime", &TrainShape::has_runtime)
      .def("__copy__", [](const TrainShape& train) { return train; })
      .def_rw("cards", &TrainShape::cards)
      .def_rw("value_bytes", &TrainShape::value_bytes)
      .def_rw("moment_bytes", &TrainShape::moment_bytes)
      .def_rw("loss_chunk_bytes", &TrainShape::loss_chunk_bytes);
  module.def("model_shape", &model_shape, nb::arg("config_json"),
             nb::arg("tensors") = model::TensorShapes{});
  module.def(
      "coarse_shape",
      [](double parameters) { return ModelShape{.parameters = parameters, .active = parameters}; },
      nb::arg("parameters"));
  module.def("estimate", &estimate, nb::arg("model"), nb::arg("train"), nb::arg("card"),
             nb::arg("kernels"), nb::arg("calibration"));
  bind_passes(module);
  bind_split(module);
}

}  // namespace yeto::python
