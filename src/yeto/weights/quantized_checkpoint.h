// SPDX-License-Identifier: Apache-2.0
// Finds the codes and scales of each weight among a quantized checkpoint's tensors. Thread-safe.
#pragma once

#include <string>
#include <vector>

#include "yeto/base/quantization.h"
#include "yeto/weights/model_folder.h"

namespace yeto::weights {

// The name of the weight that each stored tensor is, or belongs to.
std::vector<std::string> dequantized_names(WeightFormat format, std::vector<std::string> stored);

// The tensors of the same model without quantization. If its config.json names no supported
// format, they are the stored ones. kModel, with the weight, if codes and scales do not fit.
Result<std::vector<TensorRef>> dequantized_tensors(const ModelFolder& stored);

}  // namespace yeto::weights
