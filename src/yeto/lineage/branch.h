// SPDX-License-Identifier: Apache-2.0
// The flags that a branch takes from its parent. Thread-safe.
#pragma once

#include <functional>

#include "yeto/config/flags.h"
#include "yeto/lineage/parent.h"

namespace yeto::lineage {

// Whether all trainers of the run support these flags.
using CanTrain = std::function<bool(const config::FlagValues&)>;

// Sets the flags that continue `parent`. Parts of it that the trainers do not support get no flag,
// and the learner keeps them frozen. kConflict for a snapshot, or a given flag that contradicts the
// adapter; kModel for an adapter that Yeto cannot compute.
Status inherit_flags(const Parent& parent, const CanTrain& can_train, config::FlagValues& flags);

// Whether a run with these flags takes its parent's tokenizer, template and image size.
bool uses_parent_files(const config::FlagValues& flags);

// kDamaged if the run would read a file that the adapter's manifest does not list.
Status check_text_files(const Parent& parent, const config::FlagValues& flags);

// Only the template's arguments and the image size. Given values stay.
void inherit_data_flags(const Parent& parent, config::FlagValues& flags);

// The adapter of --branch-from, for commands that take only a folder. Errors of open_parent.
Result<Parent> open_local_parent(const std::string& place);

}  // namespace yeto::lineage
