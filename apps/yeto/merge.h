// SPDX-License-Identifier: Apache-2.0
// Parts of `yeto merge`; `yeto export --merge` uses them too.
#pragma once

#include "yeto/adapter/merge.h"
#include "yeto/base/result.h"
#include "yeto/config/flags.h"

namespace yeto::apps {

// As the flags say. Errors of SigningKey::read.
Result<adapter::MergeOptions> merge_options(const config::FlagValues& values);
// run_merge with a line of progress on a terminal; Ctrl-C ends it.
Result<artifact::Manifest> merge_visibly(const adapter::MergeJob& job,
                                         adapter::MergeOptions options);

}  // namespace yeto::apps
