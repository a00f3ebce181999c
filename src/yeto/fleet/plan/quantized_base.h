// SPDX-License-Identifier: Apache-2.0
// How much of a base model is quantized, in its files and in memory. Pure functions.
#pragma once

#include <string>
#include <string_view>

#include "yeto/fleet/plan/memory.h"

namespace yeto::fleet {

// What a checkpoint of this model has quantized. `saved_by` is the version of Transformers.
QuantizedShares quantized_in_files(const ModelShape& model, const Quantization& quantization,
                                   std::string_view saved_by = {});

// What training keeps in 4 bits. FP8, and everything in full fine-tuning, is dequantized.
QuantizedShares quantized_in_memory(const ModelShape& model, const TrainShape& train);

double quantized_parameters(const ModelShape& model, const QuantizedShares& shares);

// The size of the model's weight files.
double download_bytes(const ModelShape& model);

// Such as "4-bit NF4" or "FP8, dequantized"; empty for a plain base.
std::string base_format_text(const ModelShape& model, const TrainShape& train);

// Measurements apply only to runs that agree in this: "none", "nf4" or "mxfp4".
std::string_view base_format_key(const ModelShape& model, const TrainShape& train);

}  // namespace yeto::fleet
