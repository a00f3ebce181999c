// SPDX-License-Identifier: Apache-2.0
// What images add to the training of a language model. Their tokens are a part of the sequence, so
// this is only the vision tower and its projector. All are 0 without images. Pure functions.
#pragma once

#include "yeto/fleet/plan/memory.h"

namespace yeto::fleet {

double vision_trained_values(const ModelShape& model, const TrainShape& train);
// Of the activations, for a pass that is full of images.
double vision_bytes(const ModelShape& model, const TrainShape& train);
// For the average token of the data.
double vision_flops_per_token(const ModelShape& model, const TrainShape& train);

}  // namespace yeto::fleet
