// SPDX-License-Identifier: Apache-2.0
// The bucket that a launch creates as the control store of a run that has no other lasting place
// (spec/lasting_place.h). Only the head node writes to it. Calls block.
#pragma once

#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet {

// Creates it in the region of the run's head node, and claims the run's name in it, for which it
// waits up to two minutes. A bucket that cannot be used is deleted again. The error says how to do
// without one.
Status create_temporary_bucket(const RunPaths& paths, const RunRecord& record);

enum class BucketContents { kDownload, kDiscard };

// Moves the checkpoint, versions and logs into the run's folder, takes the bucket out of the run's
// record, and deletes it. Does nothing for a run without one, on a machine that has not launched
// the run, or if another machine has resumed it. After an error, a later call continues. The run
// must be over, and the caller holds its lock.
Status release_temporary_bucket(const RunPaths& paths,
                                BucketContents contents = BucketContents::kDownload);

}  // namespace yeto::fleet
