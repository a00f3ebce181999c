// SPDX-License-Identifier: Apache-2.0
// The part of a merge plan that concerns routed experts. Transformers fuses those of a layer into
// [experts, rows, columns]; the files have either that or matrices for each expert. Thread-safe.
#pragma once

#include <functional>
#include <string>

#include "yeto/adapter/merge_plan.h"

namespace yeto::adapter {

// The tensor of the plan with this name in the trained model, or null.
using FindTensor = std::function<MergedTensor*(const std::string& name)>;

// Adds the adapter's changes of fused experts to their tensors. kModel if the base has others.
Status place_experts(const PeftAdapter& adapter, const ModelConfig& config, const FindTensor& find);

// If `tensor` is a weight of experts, it will be rounded to NF4 as in training. kModel if the files
// do not have the same blocks of values.
Status quantize_experts(const ModelConfig& config, bool doubled, MergedTensor& tensor);

}  // namespace yeto::adapter
