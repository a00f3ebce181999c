// SPDX-License-Identifier: Apache-2.0
// Lists and finds the versions of a run: "last", "best", or a step.
#pragma once

#include "yeto/export/export.h"
#include "yeto/fleet/ops/context.h"
#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet::ops {

struct ListedVersion {
  std::string name;
  std::optional<std::int64_t> step = {};
  std::optional<double> epoch = {};
  std::optional<double> score = {};  // On the held-out rows.
  std::string metric = {};           // Of that score.
  std::string place = {};
};
// The start if it has a score, the saved ones in order, then the best and the last. Fails if the
// control store cannot be read.
Result<std::vector<ListedVersion>> versions_of_run(const RunPaths& paths);

// If `options.checkpoint` is a run's folder, points the options at where the run has their version,
// and downloads one that only its control store has.
Status locate_version(exporting::ExportOptions& options);

// A loadable folder. The last weights are exported into the run's folder for that, unless they are
// its result. kType for a wrong `version`, and the errors of an export.
Result<std::filesystem::path> version_of_run(const RunPaths& paths, const std::string& version);

}  // namespace yeto::fleet::ops
