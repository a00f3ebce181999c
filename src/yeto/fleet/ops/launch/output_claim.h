// SPDX-License-Identifier: Apache-2.0
// An --output belongs to one run from its launch on. The registry knows the outputs of this
// machine's active runs, and a bucket also has a claim, which other machines see.
#pragma once

#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet::ops {

// kConflict if an active run delivers to that place, into it, or to a folder around it.
Status check_output_unclaimed(const std::string& output, const Registry& registry);

// The caller holds the registry's lock of claims. kConflict, and the errors of a store.
Status claim_output(const RunRecord& record, const Registry& registry);

}  // namespace yeto::fleet::ops
